"""Control's part of direct paths: offers and answers by gossip."""
