"""The node's changes to its host: packet filter, addresses of the bridge, checks and clean-up.

All code here works on the network namespace in which it runs. :mod:`weftnet.host.service` combines
the parts for the daemon. Source of truth: docs/protocol/packet-filter.md#layout,
#exposed-addresses, docs/protocol/packet-filter.md#tables, #bridged-frames,
docs/operate/service.md#start-and-stop.
"""
