"""This package provides DNS for containers, as Weave Net's weaveDNS does.

Every node has a copy of the table of all containers' names (``table``), which gossip keeps up to
date (``channel``). The DNS server (``server``) responds from that table (``responder``), and
forwards other queries to the host's resolvers (``forwarder``). ``service`` joins these parts.

As in Weave Net, this package calls a node a *router*.
"""
