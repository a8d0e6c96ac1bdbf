"""Gives the router what it needs to limit floods.

In a large network, the router sends ARP requests and neighbour solicitations only to the peers
concerned. It finds them in its *table of receivers*. This module builds that table from the IPAM
ring, from the peers' lists of addresses that they use but do not own, and from the peers' gossiped
records. The router gets only the entries that have changed. Most changes of the ring affect only
the counts of free addresses, and cause no work here.

Ref: docs/protocol/floods.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import anyio

from weftnet.base.address_plan import PREFIX_BITS, AddressPlan
from weftnet.base.log import kv
from weftnet.base.names import NAME_LEN, PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Trigger
from weftnet.contract.floods import Receives
from weftnet.contract.ipc import FloodSettings, FloodUpdate
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.router_link.link import LinkServer
from weftnet.host.service import HostService
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange, RingEntry
from weftnet.mesh.gossip.peer_info import PeerInfo
from weftnet.options.node import ControlOptions

#: The addresses that peers use but do not own. The key is the peer's name as an integer, together
#: with the format number of the peer's list.
Lists = Mapping[tuple[int, int], frozenset[int]]

#: Number of ARP requests and neighbour solicitations that all nodes together may flood per second.
FLOODS_PER_S: Final = 4000
#: Lower bound for one node's share of that rate.
FLOODS_PER_S_MIN: Final = 2
#: Pause after each reconciliation, per peer, since a reconciliation may compare all peers' records.
_PAUSE_PER_PEER_S: Final = 0.00005

log = logging.getLogger(__name__)


class Receivers:
    """Tracks the inputs of the router's table of receivers, and collects the changes to send."""

    def __init__(self, ring: Iterable[RingEntry]) -> None:
        self._owners: dict[int, int] = {}
        self._peers: Mapping[PeerName, PeerInfo] = {}
        self._lists: Lists = {}
        #: The entries that have changed: True if an entry was added, False if it was removed.
        self._changes: dict[bytes, bool] = {}
        for entry in ring:
            self._set_owner(entry.token, entry.peer)

    @property
    def has_changes(self) -> bool:
        """True if :meth:`take_changes` has something to return."""
        return bool(self._changes)

    def take_changes(self) -> tuple[bytes, bytes]:
        """Return the entries that were removed since the last call, and those that were added."""
        changes, self._changes = sorted(self._changes.items()), {}
        removed = b"".join(entry for entry, is_added in changes if not is_added)
        return removed, b"".join(entry for entry, is_added in changes if is_added)

    def apply(self, change: IpamChange) -> None:
        """Update the table for a change of the IPAM ring."""
        for token in list(self._owners) if change.reset else change.tokens_gone:
            self._set_owner(token, None)
        for entry in change.entries:
            self._set_owner(entry.token, entry.peer)

    def set_peers(self, peers: Mapping[PeerName, PeerInfo]) -> None:
        """Update the table from the other peers' records. The mapping is kept, not copied."""
        self._compare(self._peers, peers, _of_peer)
        self._peers = peers

    def set_lists(self, lists: Lists) -> None:
        """Update the table from the peers' lists of addresses that they use but do not own.

        The lists come from the gossip channel ``WeftOutside``. The mapping is kept, not copied.
        """
        self._compare(self._lists, lists, _of_list)
        self._lists = lists

    def _set_owner(self, token: int, peer: int | None) -> None:
        before = self._owners.get(token)
        if before == peer:
            return
        if before is not None:
            del self._owners[token]
            self._changes[Receives.TOKEN.entry(before.to_bytes(NAME_LEN), token)] = False
        if peer is not None:
            self._owners[token] = peer
            self._changes[Receives.TOKEN.entry(peer.to_bytes(NAME_LEN), token)] = True

    def _compare[K, V](
        self, old: Mapping[K, V], new: Mapping[K, V], entries: Callable[[K, V], set[bytes]]
    ) -> None:
        changed = [key for key, value in new.items() if old.get(key) is not value]
        for key in (*changed, *(old.keys() - new.keys())):
            before, after = (entries(key, of[key]) if key in of else set() for of in (old, new))
            self._changes |= {entry: entry in after for entry in before ^ after}


def _of_peer(name: PeerName, info: PeerInfo) -> set[bytes]:
    kinds = (Receives.PEER, Receives.LAN) if info.lan else (Receives.PEER,)
    return {kind.entry(name.octets) for kind in kinds}


def _of_list(key: tuple[int, int], addresses: frozenset[int]) -> set[bytes]:
    peer = key[0].to_bytes(NAME_LEN)
    return {Receives.ADDRESS.entry(peer, address) for address in addresses}


class FloodService:
    """Limits the floods of one node. ``ipam`` is None if the node has no allocation range."""

    def __init__(
        self,
        options: ControlOptions,
        plan: AddressPlan,
        mesh: MeshService,
        link: LinkServer,
        ipam: IpamService | None,
        host: HostService,
    ) -> None:
        self._options = options
        self._plan = plan
        self._mesh = mesh.node
        self._ipam = ipam
        self._has_lan = host.has_lan
        self._to_router = link.send_floods
        self._changed = Trigger()
        self._is_large = self._has_router = False
        self._records_changed = self._lists_changed = True
        #: The settings and the table that the router has. Both are None while it floods everything.
        self._settings: FloodSettings | None = None
        self._receivers: Receivers | None = None
        mesh.signals.topology_changed.connect(lambda _: self._changed.set())
        mesh.signals.directory_changed.connect(self._directory_changed)
        host.lans_changed.connect(self._changed.set)
        link.router_linked.connect(self._set_router)
        if ipam is not None:
            ipam.committed.connect(self._ring_changed)
            ipam.outside.changed.connect(self._note_lists)

    @property
    def is_active(self) -> bool:
        """True while the router limits floods."""
        return self._settings is not None

    # --- inputs ----------------------------------------------------------------------------------

    def _directory_changed(self) -> None:
        """Schedule a reconciliation, because a peer's record has changed."""
        self._records_changed = True
        self._changed.set()

    def _set_router(self, is_linked: bool) -> None:
        """Reset the state when a router connects or disconnects."""
        self._has_router = is_linked
        self._settings = self._receivers = None
        self._changed.set()

    def _ring_changed(self, change: IpamChange) -> None:
        if self._receivers is not None:
            self._receivers.apply(change)
            if self._receivers.has_changes:
                self._changed.set()

    def _note_lists(self) -> None:
        self._lists_changed = True
        if self._receivers is not None:
            self._changed.set()

    # --- the task --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Reconcile until cancelled."""
        await keep_running("limit floods", self._reconcile_changes)

    async def _reconcile_changes(self) -> None:
        while True:
            self.reconcile()
            await anyio.sleep(_PAUSE_PER_PEER_S * len(self._mesh.peers))
            await self._changed.wait()

    def reconcile(self) -> None:
        """Update the router's settings and table, and this peer's record, from the inputs."""
        limit, count = self._options.flood_limit, len(self._mesh.peers)
        self._is_large = limit > 0 and count > (limit * 3 // 4 if self._is_large else limit)
        if self._is_large and self._has_router:
            self._update_router(count)
        elif self._settings is not None:
            log.info("floods are no longer limited", extra=kv(peers=count))
            self._settings = self._receivers = None
            self._to_router(FloodUpdate(None, replace=True))
        self._mesh.describe(lan=self._is_large and self._has_lan())

    def _update_router(self, count: int) -> None:
        ipam, is_new = self._ipam, self._receivers is None
        if self._receivers is None:
            log.info("floods are limited", extra=kv(peers=count))
            self._receivers = Receivers(() if ipam is None else ipam.durable_ring)
        if is_new or self._records_changed:
            self._receivers.set_peers(self._mesh.peer_infos())
        if ipam is not None and (is_new or self._lists_changed):
            self._receivers.set_lists(ipam.outside.lists())
        self._records_changed = self._lists_changed = False
        settings = self._desired_settings(count)
        if settings != self._settings or self._receivers.has_changes:
            self._settings = settings
            self._to_router(FloodUpdate(settings, is_new, *self._receivers.take_changes()))

    def _desired_settings(self, count: int) -> FloodSettings:
        if self._ipam is None:
            # Without IPAM, the host of no address is known, so every ARP request must be flooded.
            # Set no rate limit, since it would apply to all of them.
            return FloodSettings()
        start, end = cidr_of(self._ipam.universe).range
        prefix = self._plan.prefix
        return FloodSettings(
            first=start,
            last=end - 1,
            prefix=b"" if prefix is None else prefix.network_address.packed[: PREFIX_BITS // 8],
            floods_per_s=max(FLOODS_PER_S_MIN, FLOODS_PER_S // count),
        )
