"""The cache of peers' addresses, which are kept after their connections end, and across restarts.

The user gives a node one or two configured peers, and the node learns of the others from the mesh.
It must find the mesh again when its configured peers are gone. The two halves of a partitioned mesh
must find each other too. So the addresses of neighbours are kept:

- An address from this run is dialled for a day after its peer has become unreachable.
- An address from the previous run is dialled only while no peer is reachable, since the node may
  belong to another mesh by now. For the same reason, the peer there must still have the same name.

A node with few connections may need more than its neighbours to find all parts of the mesh. So the
addresses of other peers, which it knows from gossip, are kept too.

A neighbour that is connected at an address in ``--trusted-subnets`` has a second address outside
them, its *fallback*. Whenever the first address is dialled, the fallback is dialled too.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.endpoints import host_of

NEIGHBOURS_MAX: Final = 256
#: Time after which a lost neighbour counts as removed.
LOST_S: Final = 24 * 3600.0


class AddressCache:
    """The cached addresses (``IP:port``) by peer name, with the most recently used one last."""

    def __init__(self) -> None:
        self._previous: dict[PeerName, str] = {}
        self._addrs: dict[PeerName, str] = {}
        #: Addresses at which others are connected to peers that are not our neighbours.
        self._discovered: dict[PeerName, str] = {}
        self._fallbacks: dict[PeerName, str] = {}
        self._lost_at: dict[PeerName, float] = {}
        #: Addresses of other peers, learned from a peer that is at its connection limit.
        self.referrals: set[str] = set()

    def __contains__(self, peer: object) -> bool:
        return peer in self._addrs or peer in self._discovered or peer in self._previous

    @property
    def addrs(self) -> dict[PeerName, str]:
        """The addresses to store for the next run."""
        return {**self._previous, **self._discovered, **self._addrs}

    @property
    def fallbacks(self) -> dict[str, PeerName]:
        """The fallbacks to store for the next run, with their peers."""
        return {addr: peer for peer, addr in self._fallbacks.items() if peer in self}

    def load(
        self, addrs: Mapping[PeerName, str], fallbacks: Mapping[str, PeerName] | None = None
    ) -> None:
        """Load the addresses that the previous run stored."""
        self._previous = dict(addrs)
        self._fallbacks = {peer: addr for addr, peer in (fallbacks or {}).items()}

    def set_fallback(self, peer: PeerName, addr: str) -> None:
        """Keep a neighbour's address outside the trusted subnets."""
        self._fallbacks.pop(peer, None)
        self._fallbacks[peer] = addr
        if len(self._fallbacks) > NEIGHBOURS_MAX:
            del self._fallbacks[next(iter(self._fallbacks))]

    def connected(self, peer: PeerName, addr: str) -> None:
        """Keep the address at which a neighbour can be dialled."""
        if peer in self._previous:
            self._addrs = {**self._previous, **self._addrs}
        self._previous = {}
        self.referrals = set()
        self._addrs.pop(peer, None)
        self._addrs[peer] = addr
        if len(self._addrs) > NEIGHBOURS_MAX:
            del self._addrs[next(iter(self._addrs))]

    def add_discovered(self, peers: Mapping[str, PeerName]) -> None:
        """Keep the addresses at which others reach peers that we are not connected to."""
        for addr, peer in peers.items():
            if peer in self._discovered or len(self._discovered) < NEIGHBOURS_MAX:
                self._discovered[peer] = addr

    def replace_discovered(self, addrs: Mapping[PeerName, str], known: Container[PeerName]) -> None:
        """Replace the discovered addresses by ``addrs``, but keep those of peers not ``known``."""
        lost = [each for each in self._discovered.items() if each[0] not in known]
        self._discovered = dict([*lost, *addrs.items()][-NEIGHBOURS_MAX:])

    def forget_peers(self, peers: Container[PeerName]) -> None:
        """Remove these peers, at whatever address."""
        for addrs in (self._previous, self._discovered, self._addrs, self._fallbacks):
            for peer in [peer for peer in addrs if peer in peers]:
                del addrs[peer]

    def forget_host(self, ip: str) -> None:
        """Remove all peers at this IP address."""
        self.forget_peers({peer for peer, addr in self._fallbacks.items() if host_of(addr) == ip})
        for addrs in (self._previous, self._discovered, self._addrs):
            for peer in [peer for peer, addr in addrs.items() if host_of(addr) == ip]:
                del addrs[peer]

    def lost(
        self, known: Container[PeerName], now: float, *, alone: bool
    ) -> dict[str, PeerName | None]:
        """Return the cached addresses of the peers that are not in ``known``, each with its peer.

        ``alone`` means that no peer is reachable. The previous run's addresses are then included.
        """
        lost = {peer for peer in (*self._addrs, *self._discovered) if peer not in known}
        self._lost_at = {peer: self._lost_at.get(peer, now) for peer in lost}
        for peer, at in self._lost_at.items():
            if now > at + LOST_S and not alone:
                lost.remove(peer)
                self._addrs.pop(peer, None)
                self._discovered.pop(peer, None)
        addrs: dict[str, PeerName | None] = dict.fromkeys(self.referrals)
        for kept in (self._addrs, self._discovered):
            addrs |= {kept[peer]: peer for peer in lost if peer in kept}
        if alone:
            addrs |= {addr: peer for peer, addr in self._previous.items()}
        sought = set(addrs.values())
        return addrs | {addr: peer for peer, addr in self._fallbacks.items() if peer in sought}
