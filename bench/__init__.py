"""Weftnet's benchmarks, from single C calls (micro) to whole nodes (system) and clusters.

Each subpackage that measures something is a *part*. ``python -m bench`` runs the parts, and
:mod:`bench.parts` lists them.
"""
