"""Control's part of direct paths: their negotiation, and the decision which ones may stay."""
