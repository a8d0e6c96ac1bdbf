"""Direct paths to peers that are no neighbours, opened when frames need them."""
