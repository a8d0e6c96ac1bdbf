"""Weftnet's benchmarks, from single C calls (micro) to whole nodes (system) and clusters.

``python -m bench`` runs the *parts* that :mod:`bench.parts` lists. A part is one or more
*measurements*, each of which returns its :mod:`bench.figures`.
"""
