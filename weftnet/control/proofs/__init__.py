"""The checks of ``weft doctor`` that a running node makes by sending packets and writing."""
