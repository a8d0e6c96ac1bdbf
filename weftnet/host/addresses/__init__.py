"""The one owner of the addresses of bridges; CNI, the API and Kubernetes send it requests.

:mod:`.core` has the desired state and yields :mod:`.actions`, which :mod:`.reconciler` performs.
:mod:`.networks` has the host's addresses in isolated networks.

Source of truth: docs/protocol/packet-filter.md#exposed-addresses, docs/protocol/cni.md#gateway.
"""
