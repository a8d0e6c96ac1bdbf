"""This package has the sans-IO allocator of one node; ``allocator.py`` is its interface."""
