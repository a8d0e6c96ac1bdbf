"""Host keys: the list of members, invitations, and the gossip that keeps the list the same."""
