"""Everything that a node changes on its host: the packet filter and the bridge's addresses.

The package also checks the host's settings and routes, and prevents forwarding loops through LANs
that are joined to the overlay. All its code acts on the network namespace in which it runs.
:mod:`weftnet.host.service` combines the parts for the daemon.

Ref: docs/protocol/packet-filter.md#layout, #exposed-addresses,
docs/protocol/packet-filter.md#tables, #bridged-frames, docs/operate/service.md#start-and-stop.
"""
