"""Owns the host's addresses on bridges. CNI, the API and Kubernetes send their requests here.

:mod:`.core` holds the desired state and yields :mod:`.actions`, which :mod:`.reconciler` performs.
:mod:`.isolated` manages the host's addresses in isolated networks.

Ref: docs/protocol/packet-filter.md#exposed-addresses, docs/protocol/cni.md#gateway.
"""
