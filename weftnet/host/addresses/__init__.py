"""This package owns the host's addresses on bridges, for CNI, the API and Kubernetes.

:mod:`.core` holds the desired state and yields :mod:`.actions`, which :mod:`.reconciler` performs.
:mod:`.isolated` manages the host's addresses in isolated networks.

Ref: docs/protocol/packet-filter.md#exposed-addresses, docs/protocol/cni.md#gateway.
"""
