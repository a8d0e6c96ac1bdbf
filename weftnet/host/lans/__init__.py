"""Detection of LANs that are joined to the network, and of loops through them."""
