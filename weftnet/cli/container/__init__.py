"""This package runs a node in a Docker container, for ``weft docker-node``."""
