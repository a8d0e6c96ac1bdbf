"""NamesView is a snapshot of a node's DNS service, for status, report and metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.contract.warnings import NodeWarning
from weftnet.mesh.gossip.dns_wire import Name, State

#: The text that status shows if the node has no address to listen on. It includes the remedy.
NO_ADDRESS: Final = "none; run 'weft expose --outbound-only'"


class NamesView(msgspec.Struct, frozen=True):
    """The names that a node knows, and the state of its DNS server.

    - ``domain`` ends in a dot, and ``ttl`` is in seconds.
    - ``upstream`` are the servers to which queries for external names are forwarded.
    - ``addresses`` are the ``IP:port`` on which DNS is served. If there are none, ``no_address`` is
      shown instead.
    - ``living`` is the number of names that are not deleted; ``own`` counts only this host's.
    - ``entries`` returns the sorted entries of both families. It is slow if there are many.
    - ``counters`` has the values for the metrics, by name.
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
