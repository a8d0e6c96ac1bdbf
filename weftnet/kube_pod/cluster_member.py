"""This module gives :mod:`weftnet.kube_api` access to this node's mesh, IPAM ring and warnings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import anyio
import msgspec

from weftnet.api.node_view import Observe
from weftnet.api.views.warnings import warnings
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.base.threads import run_in_thread
from weftnet.containers.attachments import Attachments
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.control.membership.mesh_service import MeshService
from weftnet.ipam.service import IpamService
from weftnet.kube_api.peer_list import Member
from weftnet.mesh.endpoints import host_of
from weftnet.state.store import StateStore

#: Time for neighbours to gossip the ring, before the API server is consulted.
_RING_WAIT_S: Final = 0.5
_RING_POLL_S: Final = 0.02

_MEMBERS: Final = "kube_members"

#: Warnings that cause no Event. An unreachable owner of addresses is a dead Node, which the cluster
#: already knows of, and which every other node would report. An unreachable API cannot receive an
#: Event. Stale policies have their own Event, which is sent once the API is reachable.
_NO_EVENT: Final = (
    WarningCode.OWNER_UNREACHABLE,
    WarningCode.API_UNREACHABLE,
    WarningCode.POLICY_STALE,
)
#: Warnings that cause an Event only if they last. They appear briefly while a peer's pod starts or
#: is replaced, or while the bridge of a returning node still has its former address.
_TRANSIENT: Final = (
    WarningCode.UDP_BLOCKED,
    WarningCode.PEER_UNREACHABLE,
    WarningCode.KEY_REFUSED,
    WarningCode.ADDRESS_CONFLICT,
)


class ClusterMember:
    """This node as a :class:`weftnet.kube_api.reconciler.LocalNode`.

    ``ipam`` is None if addresses are not allocated.
    """

    def __init__(
        self,
        mesh: MeshService,
        ipam: IpamService | None,
        attachments: Attachments,
        observe: Observe,
        store: StateStore,
        mtu: Callable[[], int],
    ) -> None:
        self._mtu = mtu
        self._mesh = mesh
        self._ipam = ipam
        self._attachments = attachments
        self._observe = observe
        self._store = store
        self._event_filter = EventFilter()
        self.peer = str(mesh.node.options.name)

    @property
    def mtu(self) -> int:
        """The bridge's MTU, 0 while there is no router."""
        return self._mtu()

    async def warnings(self) -> list[NodeWarning]:
        """Return the warnings that are worth an Event."""
        return self._event_filter.select(warnings(await self._observe(0)))

    def has_key(self) -> bool:
        """Return whether this peer has a host key."""
        return self._mesh.node.roster is not None

    def has_ring(self) -> bool:
        """Return whether the node has a ring, or needs none."""
        return self._ipam is None or self._ipam.has_ring

    def ring(self) -> str:
        """Return the name of this peer's ring; "" without one."""
        return "" if self._ipam is None else self._ipam.ring_name

    def has_pods(self) -> bool:
        """Return whether containers are attached on this host."""
        return bool(self._attachments.registry.records)

    def prescribe_ring(self, name: str) -> None:
        """Make this peer give up any ring other than the one called ``name``; "" lifts the rule."""
        if self._ipam is not None:
            self._ipam.prescribe_ring(name)
        if name and self.ring() not in ("", name):  # redial peers that we refused for their ring
            for each in self._mesh.node.targets():
                if each.last_error:
                    self._mesh.node.retry(each.addr)

    def owners(self) -> frozenset[str]:
        """Return the peers that own a part of the ring."""
        ring = () if self._ipam is None else self._ipam.durable_ring
        return frozenset(str(PeerName.from_int(peer)) for peer in {each.peer for each in ring})

    def reaches(self, peer: str) -> bool:
        """Return whether a peer is in the mesh."""
        return PeerName.parse(peer) in self._mesh.node.peers.reachable()

    def count_peers(self) -> int:
        """Return the number of peers in the mesh."""
        return len(self._mesh.node.peers.reachable())

    def load_members(self) -> list[Member]:
        """Return the members that the last run has stored."""
        try:
            return msgspec.json.decode(self._store.setting(_MEMBERS) or "[]", type=list[Member])
        except msgspec.DecodeError:
            return []

    async def store_members(self, members: list[Member]) -> None:
        """Store the members for the next run."""
        text = msgspec.json.encode(members).decode()
        await run_in_thread(self._store.set_or_defer, _MEMBERS, text)

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""
        if self._ipam is not None:
            self._ipam.seed_ring()

    def is_thin_with(self, nodes: int) -> bool:
        """Return whether the mesh is thin, or would be thin with this number of nodes."""
        mesh = self._mesh.node
        return mesh.is_thin or (mesh.options.may_be_thin and nodes > mesh.options.full_mesh_limit)

    def failing_peers(self) -> frozenset[str]:
        """Return the IP addresses whose last connection attempt has failed."""
        targets = self._mesh.node.targets()
        return frozenset(host_of(each.addr) for each in targets if each.last_error)

    async def connect(self, peers: list[str]) -> None:
        """Connect to these peers instead of others, and wait briefly for each first attempt.

        Then wait a moment more for neighbours to gossip the ring.
        """
        errors = await self._mesh.connect(peers, replace=True)
        if errors:
            raise ConfigError(errors[0])
        await self._mesh.wait_for_first_attempts()
        with anyio.move_on_after(_RING_WAIT_S):
            while True:
                await anyio.sleep(_RING_POLL_S)
                if not self._mesh.node.connection_count or self.has_ring():
                    return

    async def forget_own(self, ips: set[str]) -> None:
        """Stop dialling the configured peers that have only these addresses of this host."""
        mesh = self._mesh.node
        peers = (each for each in mesh.configured() if each.port in (None, mesh.port))
        if own := [each.text for each in peers if each.ips and ips.issuperset(each.ips)]:
            await self._mesh.forget(own)

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number."""
        return 0 if self._ipam is None else await self._ipam.take_over(peer)


class EventFilter:
    """A filter for the node's warnings, which are polled at a fixed interval."""

    def __init__(self) -> None:
        self._previous: set[tuple[WarningCode, str]] = set()

    def select(self, found: Sequence[NodeWarning]) -> list[NodeWarning]:
        """Return the warnings that deserve an Event. A transient one must last for two polls."""
        previous, self._previous = self._previous, {(each.code, each.subject) for each in found}
        return [
            each
            for each in found
            if each.code.severity is not Severity.INFO
            and each.code not in _NO_EVENT
            and (each.code not in _TRANSIENT or (each.code, each.subject) in previous)
        ]
