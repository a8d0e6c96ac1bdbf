"""Takes Weftnet's extensions of the mesh protocol from a node, which then looks like Weave Net.

Python runs this file at its start if the directory is in PYTHONPATH.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from weftnet.control.membership import mesh_view, opening
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.features import Features
from weftnet.mesh.gossip.directory import Directory
from weftnet.mesh.gossip.gossip_router import GossipRouter

CHANNELS = ("topology", "IPallocation", "nameserver")


def on_known_channels(method: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, channel, *more: channel in CHANNELS and method(self, channel, *more)


# It neither sends nor reads the features that Weave Net lacks.
to_map, from_map = Features.to_map, Features.from_map
Features.to_map = lambda self: to_map(replace(self, extra={}))
Features.from_map = lambda pairs: replace(from_map(pairs), extra={})

# It has no record, and only forwards the gossip of the other channels.
Directory.describe = lambda *_, **__: None
for name in ("register", "send_unicast", "broadcast", "gossip"):
    setattr(GossipRouter, name, on_known_channels(getattr(GossipRouter, name)))

# It sends no close notice, and does not know that a repeated ID gives up an old connection.
final_bytes = Connection.final_bytes
Connection.final_bytes = lambda self, _notice=b"": final_bytes(self)
Connection.supersedes = lambda *_: False

# It shows the addresses of IPv6 connections as the topology has them.
mesh_view.from_topology = str

# It has no host key.
opening.open_members = lambda *_: None
