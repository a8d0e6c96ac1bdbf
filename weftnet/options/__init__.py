"""This package declares each option and environment variable of a node, in one place."""
