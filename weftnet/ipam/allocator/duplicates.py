"""This module decides which of two hosts keeps an address that both use.

Hosts announce the addresses that they use but do not own (:mod:`weftnet.ipam.allocator.outside`).
Each host decides from these lists whether it has *lost* an address. The node then disconnects the
address's container (:mod:`weftnet.containers.duplicates`).

- In the range, the address's owner wins if it uses the address. It says so by listing the address
  too, and by denying the claim. Otherwise the user with the lowest peer name wins.
- Outside the range, a host that has lost an address takes it out of its list. So the host that
  lists an address first keeps it. If both have listed it, the lower peer name wins, unless the
  other host goes on listing it, as it does with a bridge's address. A host never yields a listed
  address to a peer without the feature ``DUPLICATES``, which also lists an address that it has
  taken later.

A host loses only to a peer that its frames reach, so that a container can replace one of a failed
host. The address then stays lost until that peer's list lacks it or expires, so that a restart of
the peer changes nothing.

Ref: docs/protocol/addresses.md#duplicate-addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from ipaddress import IPv6Address
from typing import Final

from weftnet.base.names import PeerName, format_peer
from weftnet.base.signals import Signal
from weftnet.ipam.address import format_address
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.lookups import Lookups
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.idents import exposed_bridge

#: Stands for the winner of an address until the lists have arrived after a restart.
_UNKNOWN: Final = 0


class Duplicates:
    """The addresses in use here that peers use too, each as a ring address or an IPv6 address.

    On Kubernetes (``in_cluster``) the warnings include no remedy, since other remedies apply.
    """

    def __init__(
        self,
        state: LocalState,
        peers: PeerRegistry,
        out: EventBuffer,
        lookups: Lookups,
        *,
        in_cluster: bool,
    ) -> None:
        self._state, self._peers, self._out, self._lookups = state, peers, out, lookups
        self._in_cluster = in_cluster
        #: Maps our IPv6 addresses without a ring address to their idents; None until there was such
        #: an address. As integers, they are all greater than any IPv4 address.
        self.ipv6: Mapping[int, str] | None = None
        #: Returns whether an ident's container has ended, and only has its addresses reserved.
        self.has_ended: Callable[[str], bool] = lambda _ident: False
        #: The peers that list an address of this host, by address.
        self.users: Mapping[int, Collection[int]] = {}
        #: The winner of each address that this host has lost.
        self.lost: dict[int, int] = {}
        #: The winners that are known without a list: from denials, or from before a restart.
        self.presumed: dict[int, int] = {}
        #: The names of the containers that the node has disconnected, by their lost addresses.
        self.disconnected: Mapping[int, str] = {}
        #: Emitted when ``users`` or ``lost`` has changed.
        self.changed = Signal[[]]()
        self._insisting: set[tuple[int, int]] = set()
        self._logged: set[tuple[int, int]] = set()

    def without_owner(self) -> set[int]:
        """Return the addresses outside the range that are live on this host."""
        every = (*self._state.outside, *(self.ipv6 or ()))
        return {addr for addr in every if not self.has_ended(self._ident(addr))}

    def presume_lost(self, addrs: Iterable[int]) -> None:
        """Count addresses as lost until the peers have said otherwise. Call this at the start."""
        for addr in addrs:
            if not self._state.is_mine(addr):
                self.presumed[addr] = self.lost[addr] = self._owner(addr)

    def end_presumptions(self) -> None:
        """Rely on the lists for addresses without an owner, since all lists have arrived."""
        self.presumed = {addr: peer for addr, peer in self.presumed.items() if peer != _UNKNOWN}

    def note_list(self, peer: int, addrs: Collection[int]) -> None:
        """Record which known duplicates a peer lists again."""
        self._insisting |= {(addr, peer) for addr in addrs if (addr, peer) in self._logged}

    def decide(
        self, foreign: Collection[int], users: Mapping[int, Collection[int]], own: Collection[int]
    ) -> None:
        """Decide which addresses are lost.

        ``foreign`` are the addresses that this host uses without owning them. ``own`` is the list
        that this host has announced.
        """
        self._insisting = {one for one in self._insisting if one[1] in users.get(one[0], ())}
        # An owner also denies an address that it does not use, if two other hosts list it.
        self.presumed = {
            addr: peer
            for addr, peer in self.presumed.items()
            if addr in foreign and peer == self._owner(addr) and {*users.get(addr, ())} <= {peer}
        }
        lost = dict(self.presumed)
        for addr in filter(foreign.__contains__, users):
            if winners := self._winners(addr, users[addr], is_listed=addr in own):
                lost[addr] = min(winners)
        if (users, lost) != (self.users, self.lost):
            self.users, self.lost = users, lost
            self.changed.emit()
        found = self._pairs()
        for duplicate in sorted(found - self._logged):
            self._out.notice(self._describe(*duplicate), warning=True)
        self._logged = found

    def _winners(self, addr: int, users: Collection[int], *, is_listed: bool) -> list[int]:
        """List those users of an address to which this host has to yield."""
        users = [peer for peer in users if addr in self.lost or self.is_live(peer)]
        if self._state.universe.contains(addr):
            if (owner := self._owner(addr)) in users:
                return [owner]
        elif not is_listed:
            return users
        elif exposed_bridge(self._ident(addr)) is not None:
            return []
        else:
            users = [one for one in users if self._lookups.disconnects(PeerName.from_int(one))]
            if any((addr, peer) in self._insisting for peer in users):
                return users
        return [peer for peer in users if peer < self._peers.peer]

    def is_live(self, peer: int) -> bool:
        """Return whether frames reach a peer. A failed host stays in the topology for longer."""
        return self._peers.reachable(peer) and self._lookups.has_route(PeerName.from_int(peer))

    def _owner(self, addr: int) -> int:
        ring = self._state.ring
        return ring.owner(addr) if ring and self._state.universe.contains(addr) else _UNKNOWN

    def _ident(self, addr: int) -> str:
        held = self._state.allocations.at(addr)
        return held.ident if held else (self.ipv6 or {}).get(addr, "?")

    def _pairs(self) -> set[tuple[int, int]]:
        pairs = ((addr, peer) for addr, peers in self.users.items() for peer in peers)
        return {*self.lost.items(), *(one for one in pairs if self._peers.reachable(one[1]))}

    def conflicts(self) -> list[str]:
        """Return a line for each address in use both here and elsewhere."""
        return [self._describe(*duplicate) for duplicate in sorted(self._pairs())]

    def _describe(self, addr: int, peer: int) -> str:
        address = str(IPv6Address(addr)) if addr in (self.ipv6 or ()) else format_address(addr)
        holder = self.disconnected.get(addr) or self._ident(addr)
        # Users know a container by its name, and not by an ident such as docker:ID.
        holder = self._lookups.container_at(self._state.name, addr) or holder
        who = format_peer(PeerName.from_int(peer), self._peers.nick(peer))
        text = f"{address} of {holder} is in use at {who if peer else 'another host'}, too"
        if addr in self.disconnected:
            text += f", so {holder} is disconnected until the address is free"
            remedy = "remove one of the two, or give it another address"
        elif addr in self.lost:
            remedy = "detach one of the two"
        else:
            if self.is_live(peer):  # Until frames reach the peer, nothing is decided.
                text += f"; {holder} keeps it"
            remedy = "'weft status' on that host names the other container"
        return text if self._in_cluster else f"{text}; {remedy}"
