"""This package owns the host's addresses on bridges, for CNI, the API and Kubernetes.

:mod:`.reconciler` takes the requests, and repairs in the background. :mod:`.core` manages exposed
addresses and gateways, and :mod:`.isolated` the host's addresses in isolated networks. Both share
one :mod:`.environment`, whose lock lets one change happen at a time.

Ref: docs/protocol/packet-filter.md#exposed-addresses, docs/protocol/cni.md#gateway.
"""
