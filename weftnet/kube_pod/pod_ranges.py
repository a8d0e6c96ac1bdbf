"""This module works out which addresses belong to pods, for network policy.

A node does not watch every pod of the cluster. Instead each node publishes a *record* in the mesh
that describes its own addresses (:mod:`weftnet.policy.knowledge.node_records`). This module
publishes this node's record, combines all records with the IPAM ring, and passes the result to the
*enforcement*, the service that turns network policies into packet filter rules.

Ref: docs/design/cluster.md#all-pods.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from functools import cached_property, partial
from ipaddress import IPv4Network
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.containers.attachments import Attachments
from weftnet.control.membership.mesh_service import MeshService
from weftnet.host.service import HostService
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange
from weftnet.kube_pod.service import KubeService
from weftnet.mesh.interface import Mesh
from weftnet.policy.knowledge.confirmations import CONFIRM_S
from weftnet.policy.knowledge.node_records import (
    PENDING,
    Coverage,
    NodeRecord,
    PodRanges,
    in_families,
    only_pods,
    port_namespaces,
)
from weftnet.policy.rules.addresses import Range, range_of
from weftnet.policy.rules.fields import subtract
from weftnet.policy.service import PolicyService

#: After an update, pause for this multiple of the CPU time that the update took. The pause is
#: capped, because a peer may be waiting for us to confirm that we have applied its record.
_PAUSE_FACTOR: Final = 100
_PUBLISH_PAUSE_S: Final = 0.05
#: The interval of attempts until the first record is published.
_FIRST_RECORD_S: Final = 0.5


class PeerKinds:
    """A snapshot of the peers, grouped by what they support. Groups are computed on first use."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    @cached_property
    def with_records(self) -> frozenset[PeerName]:
        """The reachable peers that read the records of Nodes."""
        infos = self._mesh.peer_infos().items()
        return self._mesh.peers.reachable().intersection(name for name, each in infos if each.pods)

    def outside(self, before: Iterable[int], nodes: Collection[str]) -> frozenset[int]:
        """Return the peers that are not Nodes. ``before`` is the previous result.

        A peer whose gossiped description is missing stays as it was in ``before``. A Weave Net
        peer never describes itself. It counts as a Node if its nickname is a Node's name.
        """
        infos = self._mesh.peer_infos()
        found = {name for name, each in infos.items() if not each.node}
        found.update(name for name in map(PeerName.from_int, before) if name not in infos)
        for peer in filter(None, map(self._mesh.peers.get, self._mesh.legacy_peers())):
            if peer.nick.lower() in nodes:
                found.discard(peer.name)
            elif nodes and peer.nick:
                found.add(peer.name)
        return frozenset(map(int, found))


class RangeTracker:
    """The task that publishes this Node's record, and gives all records to the enforcement."""

    def __init__(
        self,
        policy: PolicyService,
        kube: KubeService,
        mesh: MeshService,
        ipam: IpamService | None,
        attachments: Attachments,
        host: HostService,
        ring_subnet: IPv4Network,
        plan: AddressPlan,
    ) -> None:
        self._policy = policy
        self._kube = kube
        self._mesh = mesh.node
        self._ipam = ipam
        self._attachments = attachments
        self._host = host
        self._ring_subnet = ring_subnet
        self._plan = plan
        self._peer = int(mesh.node.options.name)
        self._peers = PeerKinds(mesh.node)
        self._owned: list[Range] = []
        #: The owner of each token (first address of a part) of the ring, at the last update.
        self._tokens: dict[int, int] = {}
        self._own: NodeRecord | None = None
        #: This host's non-pod addresses for which :meth:`announce` need not ask the peers to
        #: confirm that they have applied our record.
        self._confirmed: set[int] | None = None
        self._is_settled = False
        self._publishing = Reconciler(
            "describe its addresses to other nodes",
            self._follow_host,
            interval_s=lambda: _FIRST_RECORD_S if self._own is None else None,
            pause_s=_PUBLISH_PAUSE_S,
        )
        self._updates = Reconciler("follow the addresses of other nodes", self._follow_others)
        mesh.signals.directory_changed.connect(self._on_peers)
        mesh.signals.topology_changed.connect(lambda _: self._on_peers())
        if ipam is not None:
            mesh.node.describe(pods=PENDING)
            ipam.ranges_changed.connect(self._on_own_ranges)
            ipam.committed.connect(self._on_ipam)

    async def run(self) -> None:
        """Keep this host's record and the enforcement's pod ranges up to date, until cancelled.

        Call :meth:`update` first.
        """
        self._kube.node_cache.follow(lambda *_: self._updates.request())
        self._policy.own.changed.connect(self._publishing.request)
        async with anyio.create_task_group() as tasks:
            if self._ipam is not None:
                tasks.start_soon(partial(self._publishing.run, at_once=True))
            await self._updates.run()

    async def _follow_others(self) -> None:
        begun_s = time.thread_time()
        self.update()
        await anyio.sleep(min((time.thread_time() - begun_s) * _PAUSE_FACTOR, CONFIRM_S / 2))

    def _on_peers(self) -> None:
        self._peers = PeerKinds(self._mesh)
        self._updates.request()

    def _on_own_ranges(self, own: Iterable[tuple[int, int]]) -> None:
        self._owned = [(start, end - 1) for start, end in own if start < end]
        self._policy.clean.set_owned(in_families(self._owned, self._plan))
        self._publishing.request()

    def _on_ipam(self, change: IpamChange) -> None:
        self._publishing.request()
        has_moved = any(self._tokens.get(each.token) != each.peer for each in change.entries)
        if has_moved or change.tokens_gone or change.reset:
            self._updates.request()

    # --- this Node's record ----------------------------------------------------------------------

    async def announce(self) -> None:
        """Wait until all nodes know which of this host's new addresses do not belong to pods."""
        self._publish()
        if (own := self._own) is None or self._confirmed is None:
            return
        others = set(own.other_ring_addresses())
        if not others <= self._confirmed and self._policy.own.is_range_used:
            self.update()
            await self._policy.confirmations.request(
                lambda: self._peers.with_records, self._publish
            )
            with anyio.move_on_after(CONFIRM_S):
                await self._policy.next_round(urgent=True)
        self._confirmed |= others

    async def _follow_host(self) -> None:
        self._publish()

    def _publish(self, request: int = 0) -> None:
        """Publish this host's record, once its pods are known and it has its overlay address."""
        exposed = [str(each.address.ip) for each in self._host.exposed]
        if self._ipam is None or not (exposed or self._kube.serves):
            return
        if (own := self._policy.own.addresses()) is None:
            return
        taken = (each for ident in self._attachments.attaching for each in self._ipam.held(ident))
        allocated = self._ipam.all_held() - {each.addr for each in taken}
        others = (*exposed, *own.others)
        record = NodeRecord.of(others, own.pods, own.ports, self._owned, self._plan, allocated)
        record = replace(record, request=request or (self._own.request if self._own else 0))
        non_pods = set(record.other_ring_addresses())
        self._confirmed = non_pods if self._confirmed is None else self._confirmed & non_pods
        if record != self._own:
            self._own = record
            self._mesh.describe(pods=msgspec.msgpack.encode(record))

    # --- all records -----------------------------------------------------------------------------

    def update(self) -> None:
        """Pass the current state of the ring, the peers and the Nodes to the enforcement."""
        before, nodes = self._policy.ranges, self._kube.node_cache.nodes
        pieces = self._pieces()
        owners = {peer for peer, _ in pieces}
        outside = self._peers.outside(before.outside_peers, nodes) & owners
        network, broadcast = range_of(self._ring_subnet)
        whole = [(network + 1, broadcast - 1)]
        whole += [range_of(self._plan.prefix)] if self._plan.prefix else []
        foreign = in_families((piece for peer, piece in pieces if peer in outside), self._plan)
        ranges = PodRanges(tuple(subtract(whole, foreign)), outside)
        if self._ipam is not None:
            records = self._records(owners)
            ranges = replace(
                ranges,
                only_pods=only_pods(pieces, records, self._plan),
                records=records,
                coverage=self._coverage(records, owners),
            )
        self._policy.set_ranges(ranges)

    def _pieces(self) -> list[tuple[int, Range]]:
        if (ipam := self._ipam) is None:
            return []
        entries = ipam.durable_ring
        self._tokens = {each.token: each.peer for each in entries}
        pieces = Ring(cidr_of(ipam.universe).range, 0, entries).all_pieces()
        return [(entry.peer, (start, end - 1)) for entry, (start, end) in pieces if start < end]

    def _records(self, owners: set[int]) -> dict[int, NodeRecord]:
        """Return the peers' records.

        ``owners`` are the peers that own a part of the ring. If such a peer is down or starting,
        its last record is kept.
        """
        before = self._policy.ranges.records
        records = {peer: each for peer, each in before.items() if peer in owners}
        for name in self._mesh.legacy_peers():
            records.pop(int(name), None)
        for name, info in self._mesh.peer_infos().items():
            if info.pods == PENDING:
                continue
            if (found := NodeRecord.decode(info.pods) if info.node else None) is None:
                records.pop(int(name), None)
                continue
            known, records[int(name)] = before.get(int(name), found), found
            if found.request not in (0, known.request):
                self._policy.confirmations.owe(name, found.request)
        if self._own is not None:
            records[self._peer] = self._own
        return records

    def _coverage(self, records: dict[int, NodeRecord], owners: set[int]) -> Coverage:
        cache, peers = self._kube.node_cache, self._mesh.peers
        infos, old = self._mesh.peer_infos(), set(self._mesh.legacy_peers())
        present = {int(each) for each in peers.reachable()}
        recorded = {
            each.node
            for name, each in infos.items()
            if int(name) in records or each.pods == PENDING
        }
        unrecorded = {each.node for each in infos.values() if each.node} - recorded
        unrecorded.update(peer.nick.lower() for peer in map(peers.get, old) if peer)
        removed, absent = set(), set()
        for name, node in cache.nodes.items():
            if name in recorded or name == cache.name:
                continue
            peer = int(PeerName.parse(node.peer)) if node.peer else None
            if node.is_legacy or (peer is None and node.is_ready):
                unrecorded.add(name)
            elif peer is not None and peer not in present:
                if owners and node.has_ring and peer not in owners:
                    removed.add(name)
                elif peer not in records and not node.is_down:
                    absent.add(name)
        has_joined = not absent or (bool(owners) and len(present) > 1)
        self._is_settled |= (
            cache.is_synced and has_joined and len(present) <= len({*infos, *old}) + 1
        )
        return Coverage(
            frozenset(cache.nodes.keys() & unrecorded | (absent if self._is_settled else set())),
            port_namespaces(records.values()),
            frozenset(removed - unrecorded if self._is_settled else ()),
            self._is_settled,
        )
