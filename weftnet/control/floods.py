"""Gives the router what it needs to limit floods, and publishes this host's multicast groups.

In a large network, the router sends ARP requests, neighbour solicitations and multicast only to the
peers concerned. It finds them in its *table of receivers*. This module builds that table from the
IPAM ring, from the peers' lists of addresses that they use but do not own, and from the peers'
gossiped records. The router gets only the entries that have changed. Most changes of the ring
affect only the counts of free addresses, and cause no work here.

A peer's record lists the multicast groups that its host listens to. Every change of a record is
broadcast, and any container can cause a change, so changes are rate-limited. To stay within the
limit, the record may list more groups than the host listens to, or ask for all multicast. It never
lists fewer groups.

The router learns the groups by IGMP and MLD snooping. However, a listener whose firewall drops
queries sends a report only when it joins a group. A new router has missed that report, and a
running router forgets the report when the listener's MAC address expires. Control therefore also
reads the kernel's group lists in the containers' namespaces. It does so before it first publishes
the host's groups, and before it removes a group from the record.

The gossip channel ``WeftFloods`` has one message, a unicast from the donor of an address range to
the range's new owner. The message lists the parts of the range that nobody has ever used, since
containers with such addresses need no announcement (:mod:`weftnet.control.mac_history`). Each part
is given as its first and last address, in 32 bits each, big-endian.

Ref: docs/protocol/floods.md#messages, docs/protocol/floods.md#groups-in-the-kernel.
"""

from __future__ import annotations

import itertools
import logging
import math
import socket
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import anyio
import msgspec

from weftnet.api.node_view import FloodsView
from weftnet.base.address_plan import PREFIX_BITS, AddressPlan
from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.names import NAME_LEN, PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.base.user_namespace import in_user_namespace
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment
from weftnet.containers.service import ContainerService
from weftnet.contract.features import Feature
from weftnet.contract.floods import GROUPS_MAX, Receives
from weftnet.contract.ipc import AddressesClaimed, FloodSettings, FloodUpdate, GroupListeners
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.router_link.link import LinkServer
from weftnet.host.service import HostService
from weftnet.ipam.address import Range
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange, RingEntry
from weftnet.linux.devices import index_of
from weftnet.linux.memberships import joined_groups
from weftnet.mesh.gossip.peer_info import PeerInfo
from weftnet.options.node import ControlOptions

CHANNEL: Final = "WeftFloods"
RANGES_MAX: Final = 512
_GROUP: Final = struct.Struct("!I")
_RANGE: Final = struct.Struct("!II")

#: A token bucket limits the changes that add groups to the record. It allows ``BURST`` changes at
#: once, and one more after each ``INTERVAL_S``.
BURST: Final = 8
INTERVAL_S: Final = 10.0
#: Minimum interval between two changes that remove groups from the record.
NARROWING_S: Final = 30.0

#: Multicast groups, each as the last 32 bits of its address. None stands for all groups.
Groups = frozenset[int] | None

#: The addresses that peers use but do not own. The key is the peer's name as an integer, together
#: with the format number of the peer's list.
Lists = Mapping[tuple[int, int], frozenset[int]]

#: Number of ARP requests and neighbour solicitations that all nodes together may flood per second.
FLOODS_PER_S: Final = 4000
#: Lower bound for one node's share of that rate.
FLOODS_PER_S_MIN: Final = 2
#: Pause after each reconciliation, per peer, since a reconciliation may compare all peers' records.
_PAUSE_PER_PEER_S: Final = 0.00005
_NO_SNOOPING: Final = "--no-multicast-snooping is set"
_STARTING: Final = GroupListeners(None, "the router is starting")

log = logging.getLogger(__name__)

#: Interval for rereading the kernel's lists while they contain groups that the router has not
#: snooped. The router would not notice when the last listener leaves such a group.
REREAD_S: Final = scaled(60.0)
_UNREAD: Final = GroupListeners(None, "the groups of its containers are being read")
_TOO_MANY: Final = GroupListeners(None, "containers have joined too many groups")
_LINK_SCOPE: Final = 2


def encode_groups(groups: Iterable[int]) -> bytes:
    """Encode multicast groups for this peer's record."""
    return b"".join(map(_GROUP.pack, sorted(groups)))


def decode_groups(data: bytes | None) -> set[int] | None:
    """Decode the groups of a record. Return None (all groups) if they are absent or malformed."""
    if data is None or len(data) % _GROUP.size or len(data) > GROUPS_MAX * _GROUP.size:
        return None
    return {group for (group,) in _GROUP.iter_unpack(data)}


def encode_unused(ranges: Sequence[Range]) -> bytes:
    """Encode ranges of unused addresses; if there are too many, only the first ones."""
    return b"".join(_RANGE.pack(start, end - 1) for start, end in ranges[:RANGES_MAX])


def decode_unused(data: bytes) -> list[Range]:
    """Decode ranges of unused addresses. Return an empty list if the message is malformed."""
    if len(data) % _RANGE.size or len(data) > RANGES_MAX * _RANGE.size:
        return []
    return [Range(first, last + 1) for first, last in _RANGE.iter_unpack(data) if first <= last]


class JoinedGroups:
    """Adds the multicast groups in the kernel's lists to the groups that the router has snooped.

    It covers ``bridge`` itself and the containers that are attached to it. ``other_ports`` returns
    the bridge's ports that do not belong to an attachment.
    """

    def __init__(
        self,
        bridge: str,
        attachments: Attachments,
        other_ports: Callable[[], list[str]],
        on_change: Callable[[], None],
    ) -> None:
        self._bridge = bridge
        self._attachments = attachments
        self._other_ports = other_ports
        self._on_change = on_change
        self._snooped: frozenset[int] | None = None
        self._listed = _UNREAD
        self._is_outdated = False
        self._readings = Reconciler(
            "read the multicast groups of its containers", self._reread, interval_s=self._interval_s
        )
        self.run = self._readings.run
        #: Indexes of the interfaces whose first reports the router may have missed; None for all.
        self._older: frozenset[int] | None = None

    def router_started(self) -> None:
        """Record which interfaces already exist when a router begins to forward."""
        self._older = None
        with suppress(OSError):
            self._older = frozenset(index for index, _ in socket.if_nameindex())

    def complete(self, snooped: GroupListeners) -> GroupListeners:
        """Record the router's snooped groups, and return their union with the kernel's groups."""
        if snooped.groups is None:
            self._snooped = None
            return snooped
        before, self._snooped = self._snooped, frozenset(snooped.groups)
        if before is None or not before <= self._snooped:
            self._listed = _UNREAD if before is None else _united(self._listed, before)
            self._is_outdated = True
            self._readings.request()
        return _united(self._listed, self._snooped)

    def _interval_s(self) -> float | None:
        listed, snooped = self._listed.groups, self._snooped
        adds = snooped is not None and (listed is None or not snooped.issuperset(listed))
        return REREAD_S if adds else None

    async def _reread(self) -> None:
        self._is_outdated = False
        records = [one for one in self._attachments.registry.records if one.bridge == self._bridge]
        found = await run_in_thread(self._read, records, self._other_ports())
        if not self._is_outdated:
            self._listed = found
            self._on_change()

    def _read(self, records: list[Attachment], other_ports: list[str]) -> GroupListeners:
        try:
            groups = _groups(index_of(self._bridge))
        except OSError:
            return _unreadable(self._bridge)
        unread = set(other_ports)
        for record in records:
            unread.add(record.host_ifname)
            with (
                suppress(WeftError, OSError),
                self._attachments.host.files.netns(record.netns) as netns,
            ):
                if netns.ident == record.netns_id:
                    # Read the groups of all interfaces in the namespace, since a listener may use
                    # an interface that is stacked on ours.
                    groups |= netns.run(_groups)
                    unread.remove(record.host_ifname)
        older = self._older
        for port in sorted(unread):
            if (index := index_of(port)) and (older is None or index in older):
                return _unreadable(port)
        return _united(GroupListeners(()), groups)


def _unreadable(port: str) -> GroupListeners:
    return GroupListeners(None, f"the groups that were joined behind {port} cannot be read")


def _united(listeners: GroupListeners, more: Iterable[int]) -> GroupListeners:
    if listeners.groups is None:
        return listeners
    groups = {*listeners.groups, *more}
    return _TOO_MANY if len(groups) > GROUPS_MAX else GroupListeners(tuple(sorted(groups)))


def _groups(interface: int | None = None) -> set[int]:
    """Return the groups joined in the current network namespace, by their last 32 bits.

    Reading stops when it has found one group more than a record can list.
    """
    found: set[int] = set()
    for index, group in itertools.takewhile(lambda _: len(found) <= GROUPS_MAX, joined_groups()):
        if interface in (None, index) and _is_beyond_link(group):
            found.add(int.from_bytes(group[-4:]))
    return found


def _is_beyond_link(group: bytes) -> bool:
    """Return False for groups of link-local or smaller scope, which are always flooded."""
    return group[:3] != b"\xe0\0\0" if len(group) == 4 else group[1] & 0xF > _LINK_SCOPE


class OwnGroups:
    """Decides which groups this peer's record lists, and limits the rate of changes.

    The caller must call :meth:`update` again at ``deadline``.
    """

    def __init__(self) -> None:
        self.published: Groups = None
        self.deadline = math.inf
        self._narrow_at = -math.inf
        #: The time at which the whole burst is available again.
        self._refilled_at = -math.inf

    def update(self, wanted: Groups, now: float) -> None:
        """Bring ``published`` as close to the ``wanted`` groups as the rate limits allow."""
        if wanted is None:
            self.published = None
        elif self.published is not None and not wanted <= self.published:
            self._widen(wanted, now)
        elif wanted != self.published and now >= self._narrow_at:
            self.published, self._narrow_at = wanted, now + NARROWING_S
        self.deadline = math.inf if wanted == self.published else self._narrow_at

    def _widen(self, wanted: frozenset[int], now: float) -> None:
        refilled_at = max(self._refilled_at, now) + INTERVAL_S
        if refilled_at - now <= BURST * INTERVAL_S:
            self.published, self._refilled_at = wanted, refilled_at
        else:
            self.published, self._narrow_at = None, now + NARROWING_S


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
    if Feature.FLOODS not in info.features:
        return set()
    groups = None if info.lan else decode_groups(info.groups)
    kinds = {Receives.PEER: True, Receives.LAN: info.lan, Receives.ALL: groups is None}
    found = {kind.entry(name.octets) for kind, applies in kinds.items() if applies}
    return found | {Receives.GROUP.entry(name.octets, group) for group in groups or ()}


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
        containers: ContainerService,
    ) -> None:
        self._options = options
        self._plan = plan
        self._mesh = mesh.node
        self._ipam = ipam
        self._macs = containers.macs
        self._has_lan = host.has_lan
        self._to_router = link.send_floods
        self._changed = Trigger()
        self._is_large = self._has_old_peers = False
        self._records_changed = self._lists_changed = True
        #: Whether the connected router can limit floods; None while no router is connected.
        self._router_can_limit: bool | None = None
        #: The settings and the table that the router has. Both are None while it floods everything.
        self._settings: FloodSettings | None = None
        self._receivers: Receivers | None = None
        self._listeners = _STARTING
        self.joined = JoinedGroups(
            options.bridge, containers.attachments, host.other_ports, self._changed.set
        )
        #: The groups that the router has snooped, together with the groups in the kernel's lists.
        self._all_listeners = _STARTING
        self._groups = OwnGroups()
        self._mesh.offer(Feature.FLOODS)
        mesh.signals.topology_changed.connect(lambda _: self._changed.set())
        mesh.signals.directory_changed.connect(self._directory_changed)
        host.lans_changed.connect(self._changed.set)
        link.router_linked.connect(self._set_router)
        link.snooped.connect(self._handle_router_event)
        if ipam is not None:
            ipam.committed.connect(self._ring_changed)
            ipam.outside.changed.connect(self._note_lists)

    @property
    def is_active(self) -> bool:
        """True while the router limits floods."""
        return self._settings is not None

    def view(self) -> FloodsView:
        """Return the state for status and reports."""
        if self._settings is None:
            reason = self._why_flooded()
            return FloodsView(reason, reason, None, reason)
        groups = self._groups.published
        why_all = (
            self._why_not_snooping() or self._all_listeners.reason or "its groups change too often"
        )
        return FloodsView(
            multicast_flooded=self._why_multicast_flooded(),
            groups=None if groups is None else len(groups),
            listens_to_all=why_all if groups is None else "",
        )

    # --- inputs ----------------------------------------------------------------------------------

    def _directory_changed(self) -> None:
        """Schedule a reconciliation, because a peer's record has changed."""
        self._records_changed = True
        self._changed.set()

    def _set_router(self, can_limit: bool | None) -> None:
        """Reset the state when a router connects, or disconnects (``can_limit`` is then None)."""
        self._router_can_limit = can_limit
        self._settings = self._receivers = None
        self._listeners = _STARTING
        if can_limit is not None:
            self._mesh.offer(Feature.FLOODS, when=can_limit)
        self._changed.set()

    def _handle_router_event(self, event: GroupListeners | AddressesClaimed) -> None:
        """Handle the router's report of multicast listeners or used addresses on the bridge."""
        if isinstance(event, AddressesClaimed):
            self._macs.forget(event.ring_addresses)
        elif self._settings is not None and self._settings.snoops:
            self._listeners = event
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
            wait_s = self._groups.deadline - self._mesh.now()
            await self._changed.wait(None if wait_s == math.inf else max(0.0, wait_s))

    def reconcile(self) -> None:
        """Update the router's settings and table, and this peer's record, from the inputs."""
        limit, count = self._options.flood_limit, len(self._mesh.peers)
        self._is_large = limit > 0 and count > (limit * 3 // 4 if self._is_large else limit)
        if self._is_large and self._router_can_limit:
            self._update_router(count)
        elif self._settings is not None:
            log.info("floods are no longer limited", extra=kv(peers=count))
            self._settings = self._receivers = None
            self._to_router(FloodUpdate(None, replace=True))
        self._macs.enabled = self.is_active
        if self._settings is None or not self._settings.snoops:
            self._listeners = _STARTING
        self._all_listeners = self.joined.complete(self._listeners)
        wanted = self._all_listeners.groups
        self._groups.update(None if wanted is None else frozenset(wanted), self._mesh.now())
        groups = self._groups.published
        self._mesh.describe(
            groups=None if groups is None else encode_groups(groups),
            lan=self._is_large and self._has_lan(),
        )

    def _update_router(self, count: int) -> None:
        ipam, is_new = self._ipam, self._receivers is None
        if self._receivers is None:
            log.info("floods are limited", extra=kv(peers=count))
            self._receivers = Receivers(() if ipam is None else ipam.durable_ring)
        if is_new or self._records_changed:
            records = self._mesh.peer_infos()
            self._receivers.set_peers(records)
            lacking = (Feature.FLOODS not in each.features for each in records.values())
            self._has_old_peers = any(lacking) or bool(self._mesh.legacy_peers())
        if ipam is not None and (is_new or self._lists_changed):
            self._receivers.set_lists(ipam.outside.lists())
        self._records_changed = self._lists_changed = False
        settings = self._desired_settings(count)
        if settings != self._settings or self._receivers.has_changes:
            self._settings = settings
            self._to_router(FloodUpdate(settings, is_new, *self._receivers.take_changes()))

    def _desired_settings(self, count: int) -> FloodSettings:
        settings = FloodSettings(
            self._macs.prefix,
            not self._options.no_multicast_snooping,
            snoops=not self._why_not_snooping(),
        )
        if self._ipam is None:
            # Without IPAM, the host of no address is known, so every ARP request must be flooded.
            # Set no rate limit, since it would apply to all of them.
            return settings
        start, end = cidr_of(self._ipam.universe).range
        prefix = self._plan.prefix
        return msgspec.structs.replace(
            settings,
            first=start,
            last=end - 1,
            prefix=b"" if prefix is None else prefix.network_address.packed[: PREFIX_BITS // 8],
            floods_per_s=max(FLOODS_PER_S_MIN, FLOODS_PER_S // count),
        )

    # --- reasons ---------------------------------------------------------------------------------

    def _why_flooded(self) -> str:
        if not self._options.flood_limit:
            return "--flood-limit is 0"
        if not self._is_large:
            return f"the network has no more than {self._options.flood_limit} peers"
        if self._router_can_limit is False:
            return "the router is older than control"
        return _STARTING.reason

    def _why_multicast_flooded(self) -> str:
        if self._options.no_multicast_snooping:
            return _NO_SNOOPING
        if self._has_old_peers:
            return "the network has old routers"
        is_complete = len(self._mesh.peer_infos()) == len(self._mesh.peers) - 1
        return "" if is_complete else "some peers have not said what they listen to"

    def _why_not_snooping(self) -> str:
        reasons = {
            _NO_SNOOPING: self._options.no_multicast_snooping,
            "the bridge is joined to a LAN": self._has_lan(),
            "another policy controller may drop IGMP and MLD": self._options.expect_npc,
            "the network has old routers": self._has_old_peers,
            # With IPv6 in a user namespace, the packet filter keeps the multicast reports of
            # isolated networks from reaching the router.
            "it has IPv6 in a user namespace": self._plan.prefix and in_user_namespace(),
        }
        return next((reason for reason, applies in reasons.items() if applies), "")
