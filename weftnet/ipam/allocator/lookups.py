"""The functions by which the allocator looks up facts that other subsystems own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from weftnet.base.names import PeerName

#: Returns the name of the container that has an address on a peer, or "" if none is known.
ContainerAt = Callable[[PeerName, int], str]
#: Returns a peer's nickname from the signed member list, or "" if the peer is not listed there.
#: Unlike a gossiped nickname, it is still known after a restart, and no peer can change it.
ListedNick = Callable[[PeerName], str]


class Lookups(NamedTuple):
    """What the allocator needs to know about peers and their containers."""

    #: Returns whether a peer accepts deltas of the ring; other peers are sent the whole ring.
    reads_deltas: Callable[[PeerName], bool]
    listed_nick: ListedNick
    container_at: ContainerAt
    #: Returns whether frames have a route to a peer.
    has_route: Callable[[PeerName], bool] = lambda _peer: True
    #: Returns whether a peer disconnects its containers that have lost an address.
    disconnects: Callable[[PeerName], bool] = lambda _peer: True


#: The lookups of an allocator that runs by itself, as in tests and benchmarks.
NO_LOOKUPS: Final = Lookups(lambda _peer: False, lambda _peer: "", lambda _peer, _addr: "")
