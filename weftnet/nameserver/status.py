"""The state of a node's names at one moment, for status, report and metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.contract.warnings import NodeWarning
from weftnet.mesh.gossip.dns_wire import Name, State

#: The text of a node that has no address on which it could listen, with the remedy.
NO_ADDRESS: Final = "none; run 'weft expose'"


class NamesView(msgspec.Struct, frozen=True):
    """The names that a node knows, and the state of its DNS server.

    ``domain`` ends in a dot. ``upstream`` are the servers that other queries are forwarded to,
    ``addresses`` (``IP:port``) those on which DNS is served. ``ttl`` is in seconds. ``living`` and
    ``own`` are the numbers of names that are not deleted, in the network and on this host.
    ``entries`` returns all entries of both families, sorted, which takes a while if they are many.
    ``counters`` maps names to values for the metrics. ``no_address`` is shown in place of
    ``addresses`` while there are none.
    """

    domain: str
    upstream: tuple[str, ...]
    addresses: tuple[str, ...]
    ttl: int
    living: int
    own: int
    entries: Callable[[], list[tuple[Name, State]]]
    counters: dict[str, int]
    warnings: tuple[NodeWarning, ...] = ()
    no_address: str = NO_ADDRESS
