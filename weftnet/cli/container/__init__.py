"""A node that runs as a container of Docker: ``weft docker-node``."""
