"""This package is the node's client of the Kubernetes API.

It watches objects, writes Leases and Events, and derives the node's peers from the Node objects.
"""
