"""The gate that keeps strangers out of a cluster's network while it has no password.

It applies :mod:`weftnet.kube.allowed_peers` to the mesh's TCP connections, in both
directions. The router takes datagrams only from connected neighbours, so that covers them too.
Without the API server, the Nodes that it listed last are admitted, and no others.
"""

from __future__ import annotations

import logging
import math
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import anyio
import anyio.to_thread
import msgspec
from msgspec.structs import replace

from weftnet.api.node_view import Membership
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, split_host_port
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Notification, Trigger
from weftnet.cluster.api import Api
from weftnet.cluster.errors import ApiError
from weftnet.cluster.node_cache import NodeCache
from weftnet.cluster.nodes import host_addresses
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.kube.allowed_peers import VARIABLE, AllowedPeers, Known
from weftnet.kube.outside_peers import share_kept
from weftnet.kube.refusals import Refusals
from weftnet.kube.settings import KubeSettings
from weftnet.mesh.node import MeshNode
from weftnet.migration.take_over import has_taken_over
from weftnet.state.store import SET_SETTING, StateStore

log = logging.getLogger(__name__)

_SETTING: Final = "kube_peers"
#: Time for which an unknown peer waits, since its Node may be new, and how many may wait at once.
HOLD_S: Final = 3.0
_HELD_MAX: Final = 8
#: Time for which the connections of a deleted Node stay. One that registers again within it has
#: been reachable throughout, so nobody has taken over the addresses of its pods.
LINGER_S: Final = scaled(120.0)
_POLL_S: Final = scaled(5.0)
#: Shortest interval between two reads of the ConfigMap.
_SHARE_S: Final = scaled(30.0)
_SHOWN_MAX: Final = 16
_UNENCRYPTED: Final = NodeWarning(
    WarningCode.NO_PASSWORD,
    "no password: traffic between hosts is not encrypted, and peers are admitted by their address",
)


class NodeGate:
    """The :class:`weftnet.mesh.listener.Gate` of a node in a cluster. The constructor blocks.

    Raises:
        ConfigError: the state cannot be read or written.
    """

    refusal = f"not a Node of the cluster, and not in {VARIABLE}"

    def __init__(
        self, settings: KubeSettings, mesh: MeshNode, store: StateStore, nodes: NodeCache
    ) -> None:
        self._settings = settings
        self._mesh = mesh
        self._store = store
        self._nodes = nodes
        self._stored = _load(store)
        self._rule = AllowedPeers(settings.allowed_peers, self._stored)
        self._refused = 0
        self._refusals = Refusals()
        self._held = 0
        self._changed = Notification()
        self._wants_sharing = Trigger()
        self._shared: frozenset[str] = frozenset()
        #: Neighbours that are no longer admitted → since when.
        self._lingering: dict[str, float] = {}

    def admits(self, ip: str) -> bool:
        """Return whether a peer at ``ip`` may join; those that the user has named may."""
        return self._rule.admits(ip, time.time()) or self._mesh.is_configured(ip)

    async def accept(self, ip: str) -> bool:
        """Decide about an inbound connection; wait briefly for the Node of an unknown address."""
        if not self.admits(ip) and self._held < _HELD_MAX:
            self._wants_sharing.set()  # other nodes may have kept it
            self._held += 1
            with anyio.move_on_after(HOLD_S):
                while not self.admits(ip):
                    await self._changed.wait()
            self._held -= 1
        if self.admits(ip):
            return True
        self._refused += 1
        if self._rule.has_nodes and self._refusals.add(ip, self._mesh.now()):
            log.warning("peer refused", extra=kv(addr=ip, reason=self.refusal))
        return False

    def source(self, ip: str) -> str:
        """Return the Node's address if another Node would refuse the one of the host's route."""
        own = self._nodes.own
        if own is None or ip not in self._rule.known.nodes:
            return ""
        family = Family.of(ip)
        with suppress(OSError), socket.socket(family.af, socket.SOCK_DGRAM) as probe:
            probe.connect((ip, self._mesh.port))  # looks the route up, and sends nothing
            if not self._rule.is_listed(probe.getsockname()[0]):
                return own.address_in(family)
        return ""

    def describe(self, membership: Membership) -> Membership:
        """Add the gate's warnings and its count to the state of the mesh."""
        found = [*membership.warnings, *self._warnings()]
        networks = self._rule.networks or ()
        if not self._rule.is_open(time.time()) and all(each.prefixlen for each in networks):
            found = [_UNENCRYPTED if each.code is _UNENCRYPTED.code else each for each in found]
        return replace(membership, warnings=tuple(found), refused=self._refused)

    def _warnings(self) -> Iterator[NodeWarning]:
        yield from self._refusals.warnings(self._mesh.now(), self.admits)
        if kept := sorted(self._rule.kept):
            more = f" and {len(kept) - _SHOWN_MAX} more" if len(kept) > _SHOWN_MAX else ""
            yield NodeWarning(
                WarningCode.OUTSIDE_PEERS_KEPT,
                "these peers are no Nodes, and may join since they did before the update: "
                f"{','.join(kept[:_SHOWN_MAX])}{more}",
                f"list those that you need in {VARIABLE}, or set it to none",
            )

    async def run(self) -> None:
        """Follow the Nodes and the neighbours until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._follow_nodes)
            if self._rule.networks is None:
                tasks.start_soon(self._share)
            while True:
                await anyio.sleep(_POLL_S)
                self._check_neighbours()
                await self._save()

    async def _follow_nodes(self) -> None:
        changed = self._nodes.subscribe()
        while True:
            if self._nodes.own is not None:  # a list without this Node is not to be trusted
                nodes = self._nodes.nodes.values()
                self._rule.set_nodes(ip for node in nodes for ip in node.addresses)
                self._changed.notify_all()
                await self._save()
            await changed.wait()

    def _check_neighbours(self) -> None:
        """Keep the outside peers that are connected, and disconnect from deleted Nodes."""
        if not self._rule.has_nodes:
            return
        nodes, now = self._rule.known.nodes, self._mesh.now()
        others = {
            conn: ip for conn, ip in self._mesh.neighbour_addresses().items() if ip not in nodes
        }
        self._rule.connected(others.values(), time.time())
        if self._rule.kept != self._shared:
            self._wants_sharing.set()
        self._lingering = {
            ip: self._lingering.get(ip, now) for ip in others.values() if not self.admits(ip)
        }
        for conn, ip in others.items():
            if now - self._lingering.get(ip, math.inf) >= LINGER_S:
                self._mesh.overlay_failed(conn, self.refusal)

    async def _share(self) -> None:
        """Exchange the kept peers with the cluster when ours change or an unknown peer dials."""
        api = Api(self._settings.server)
        while not self._rule.has_nodes:
            await self._changed.wait()
        while True:
            try:
                self._shared = await share_kept(api, self._settings.namespace, self._rule)
            except ApiError as err:
                log.debug("outside peers not shared", extra=kv(reason=err))
            self._changed.notify_all()
            await anyio.sleep(_SHARE_S)
            await self._wants_sharing.wait()

    async def _save(self) -> None:
        if (known := self._rule.known) != self._stored:
            with suppress(ConfigError):  # a full disk is reported elsewhere; the next poll retries
                await anyio.to_thread.run_sync(_write, self._store, known)
                self._stored = known


def _load(store: StateStore) -> Known:
    """Read the record. Without one, make it from what an earlier release has stored."""
    if (text := store.setting(_SETTING)) is not None:
        try:
            return msgspec.json.decode(text, type=Known)
        except msgspec.DecodeError:
            return Known()
    neighbours = store.neighbours().values()
    hosts = (split_host_port(each)[0] for each in (*neighbours, *store.peers()))
    known = Known(
        former=frozenset(host_addresses(hosts)),
        # Weave Net has not stored the peers that dialled it
        was_open=has_taken_over(store) and not neighbours,
        since=time.time(),
    )
    _write(store, known)  # at once, or the next start would take this run for an earlier release
    return known


def _write(store: StateStore, known: Known) -> None:
    with store.change() as connection:
        connection.execute(SET_SETTING, (_SETTING, msgspec.json.encode(known).decode()))
