"""This package starts, supervises and replaces a node, for ``weft launch`` and ``weft set``.

A node is a supervisor with two child processes, control and router.
"""
