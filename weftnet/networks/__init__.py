"""Named networks: which hosts have them, their subnets, and the containers on them."""
