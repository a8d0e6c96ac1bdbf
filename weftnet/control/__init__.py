"""The control process of a node, which manages peers, addresses, DNS, containers and packet filter.

This package wires these subsystems together, and gives the router process its connections and
routes. The router forwards the containers' frames; they do not pass through the control process.
"""
