"""The benchmark of containers of a real Docker."""
