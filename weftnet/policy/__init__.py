"""Kubernetes network policy: which pods may connect to which, and how a node enforces that.

Start with ``service``, which connects the parts:

    rules/      parses policies, and decides whether they allow a connection
    knowledge/  learns about pods and hosts from the API server and from other nodes
    kernel/     compiles policies to nftables rules, and installs them
    domains/    allows egress by domain name, from the DNS responses to pods
    watch/      collects denied connections from all nodes, for ``weft policy watch``
    queries/    implements ``weft policy explain`` and ``weft policy matrix``
    files/      reads manifests, so that those commands also work without a cluster
"""
