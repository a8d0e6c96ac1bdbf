"""This package has the ring, which assigns addresses to peers, and the consensus that seeds it."""
