"""The ring, which assigns the address range to peers, and the consensus that seeds it."""
