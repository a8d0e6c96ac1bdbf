"""This module keeps unknown hosts out of a cluster's network while the network has no password.

The gate applies :mod:`weftnet.kube_pod.allowed_peers` to the mesh's TCP connections, in both
directions. That covers datagrams too, because the router accepts them only from connected
neighbours. While the API server is unreachable, the Nodes that it listed last are admitted. If the
network is locked to host keys, the keys decide, and the gate admits every address.

Each new text of a warning becomes an Event, and a node may send only a few Events. Other hosts
control how many refusals occur, and could use up that allowance. Therefore warnings name only a few
refused addresses per hour, and one further warning covers the rest.

*Kept* peers are hosts that are not Nodes, but stay admitted because they were peers of Weave
Net. They are shared in the ConfigMap, so that new Nodes admit them too. The annotation
``weft/outside-peers`` has their addresses, separated by commas.
"""

from __future__ import annotations

import logging
import math
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Notification
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.mesh_warnings import WARNING_S
from weftnet.control.password import BY_ADDRESS
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import NOT_FOUND, ApiError, decode
from weftnet.kube_api.events import REPEAT_S
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import ClusterNode, host_addresses
from weftnet.kube_api.peer_list import NAME
from weftnet.kube_pod.allowed_peers import VARIABLE, AllowedPeers, Known
from weftnet.kube_pod.settings import KubeSettings
from weftnet.mesh.node import MeshNode
from weftnet.migration.take_over import has_taken_over
from weftnet.options.variables import SETTINGS
from weftnet.state.store import StateStore

NAMED_MAX: Final = 3
_REMEDY: Final = (
    f"to admit a host, list it in {VARIABLE} in the ConfigMap {SETTINGS}, with all other outside "
    "peers, and restart the DaemonSet"
)

log = logging.getLogger(__name__)

_SETTING: Final = "kube_peers"
#: How long the connection of an unknown peer waits, because its Node may be new.
HOLD_S: Final = 3.0
#: Maximum number of unknown peers that wait at once.
_HELD_MAX: Final = 8
#: How long the connections of a deleted Node stay open. A Node that registers again within this
#: time has been reachable throughout, so no peer has taken over the addresses of its pods.
LINGER_S: Final = scaled(120.0)
_POLL_S: Final = scaled(5.0)
#: Shortest interval between two reads of the ConfigMap.
_SHARE_S: Final = scaled(30.0)
_SHOWN_MAX: Final = 16

ANNOTATION: Final = "weft/outside-peers"


class Refusals:
    """The connections that were recently refused for their address."""

    def __init__(self) -> None:
        self._named: dict[str, float] = {}
        self._other = ("", -math.inf)

    def add(self, ip: str, now: float) -> bool:
        """Record a refusal; return True if warnings name this address from now on."""
        self._named = {each: at for each, at in self._named.items() if now - at < REPEAT_S}
        is_new = ip not in self._named
        if is_new and len(self._named) >= NAMED_MAX:
            self._other = ip, now
            return False
        self._named[ip] = now
        return is_new

    def warnings(self, now: float, admits: Callable[[str], bool]) -> Iterator[NodeWarning]:
        """Yield warnings about the addresses that are still not admitted."""
        for ip, at in self._named.items():
            if now - at < WARNING_S and not admits(ip):
                text = f"{ip} was refused as a peer, since no Node has that address"
                yield NodeWarning(WarningCode.PEER_NOT_ALLOWED, text, _REMEDY, ip)
        ip, at = self._other
        if now - at < WARNING_S and not admits(ip):
            text = "further addresses that no Node has were refused as peers"
            yield NodeWarning(WarningCode.PEER_NOT_ALLOWED, text, _REMEDY)


class NodeGate:
    """The :class:`weftnet.mesh.listener.Gate` of a node in a cluster. The constructor blocks.

    Raises:
        ConfigError: the state cannot be read.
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
        self._sharing = Reconciler("share the outside peers", self._share)
        self._saving = Reconciler("store the addresses of the Nodes", self._save)
        self._listing = Reconciler("admit the addresses of the Nodes", self._list_nodes)
        self._is_following = False
        self._shared: frozenset[str] = frozenset()
        #: Maps each neighbour that is no longer admitted to the time at which we noticed that.
        self._lingering: dict[str, float] = {}

    def admits(self, ip: str) -> bool:
        """Return whether a peer at ``ip`` may join. Peers that the user configured always may."""
        if not self._mesh.accepts_keyless:
            return True
        return self._rule.admits(ip, time.time()) or self._mesh.is_configured(ip)

    async def accept(self, ip: str) -> bool:
        """Decide about an inbound connection; wait briefly for the Node of an unknown address."""
        if not self.admits(ip) and self._held < _HELD_MAX:
            self._sharing.request()  # other nodes may have kept this peer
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
        """Return the source address for dialling ``ip``; "" if the route's own source will do.

        If ``ip`` is a Node that would refuse the route's source, the result is our Node's address.
        """
        own = self._nodes.own
        if own is None or ip not in self._rule.nodes:
            return ""
        family = Family.of(ip)
        with suppress(OSError), socket.socket(family.af, socket.SOCK_DGRAM) as probe:
            probe.connect((ip, self._mesh.port))  # looks the route up, and sends nothing
            if not self._rule.is_listed(probe.getsockname()[0]):
                return own.address_in(family)
        return ""

    def describe(self, view: NodeView) -> NodeView:
        """Add the gate's warnings and its count to the node's state."""
        found = [*view.mesh_warnings, *self._warnings()]
        networks = self._rule.networks or ()
        if not self._rule.is_open(time.time()) and all(each.prefixlen for each in networks):
            found = [BY_ADDRESS if each.code is BY_ADDRESS.code else each for each in found]
        membership = replace(view.membership, refused_connections=self._refused)
        return replace(view, membership=membership, mesh_warnings=tuple(found))

    def _warnings(self) -> Iterator[NodeWarning]:
        yield from self._refusals.warnings(self._mesh.now(), self.admits)
        if kept := sorted(self._rule.kept):
            yield NodeWarning(
                WarningCode.OUTSIDE_PEERS_KEPT,
                "these peers are no Nodes, and may join since they did before the migration: "
                f"{list_some(kept, _SHOWN_MAX, ',')}",
                f"list those that you need in {VARIABLE}, or set it to none",
            )

    async def run(self) -> None:
        """Follow the Nodes and the neighbours until cancelled."""
        nodes = self._nodes
        nodes.on_change(self._listing.request, lambda node: node.name == nodes.name or None)
        nodes.follow(self._node_changed)
        self._listing.request()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._listing.run)
            tasks.start_soon(self._saving.run)
            if self._rule.networks is None:
                tasks.start_soon(self._sharing.run)
            await Reconciler(
                "check its neighbours", self._check_neighbours, interval_s=_POLL_S
            ).run()

    async def _list_nodes(self) -> None:
        """Begin to follow the Nodes once our Node is listed. A list without it is not trusted."""
        if self._nodes.own is not None and not self._is_following:
            self._rule.set_nodes(ip for node in self._nodes.nodes.values() for ip in node.addresses)
            self._is_following = True
            self._changed.notify_all()
            self._saving.request()
            self._sharing.request()

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        self._is_following &= self._nodes.own is not None
        before, after = (() if each is None else each.addresses for each in (old, new))
        if self._is_following and before != after:
            self._rule.change_node(before, after)
            self._changed.notify_all()
            self._saving.request()

    async def _check_neighbours(self) -> None:
        """Mark connected outside peers as kept, and disconnect from deleted Nodes."""
        if not self._rule.has_nodes:
            return
        nodes, now = self._rule.nodes, self._mesh.now()
        others = {
            conn: ip for conn, ip in self._mesh.neighbour_addresses().items() if ip not in nodes
        }
        self._rule.connected(others.values(), time.time())
        if self._rule.kept - self._stored.kept:
            self._saving.request()
        if self._rule.kept != self._shared:
            self._sharing.request()
        self._lingering = {
            ip: self._lingering.get(ip, now) for ip in others.values() if not self.admits(ip)
        }
        for conn, ip in others.items():
            if now - self._lingering.get(ip, math.inf) >= LINGER_S:
                self._mesh.overlay_failed(conn, self.refusal)

    async def _share(self) -> None:
        """Exchange the kept peers with the cluster when ours change or an unknown peer dials."""
        if self._rule.has_nodes:
            api = Api(self._settings.server)
            try:
                self._shared = await share_kept(api, self._settings.namespace, self._rule)
            except ApiError as err:  # as when another node has written in between
                log.debug("outside peers not shared", extra=kv(reason=err))
            self._changed.notify_all()
            await anyio.sleep(_SHARE_S)

    async def _save(self) -> None:
        if (known := self._rule.known) != self._stored:
            await run_in_thread(_write, self._store, known)
            self._stored = known
        await anyio.sleep(self._nodes.store_interval_s)


def _load(store: StateStore) -> Known:
    """Read the record. Without one, make and store a new record."""
    if (text := store.setting(_SETTING)) is not None:
        try:
            return msgspec.json.decode(text, type=Known)
        except msgspec.DecodeError:
            return Known()
    # A node with stored neighbours has run since it took over from Weave Net, so it stays closed.
    known = Known(was_open=has_taken_over(store) and not store.neighbours(), since=time.time())
    # Write at once, or the next start would admit everybody for another ten minutes.
    _write(store, known)
    return known


def _write(store: StateStore, known: Known) -> None:
    store.set_or_defer(_SETTING, msgspec.json.encode(known).decode())


class _Meta(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    annotations: dict[str, str] | None = None


class _ConfigMap(msgspec.Struct):
    metadata: _Meta


async def share_kept(api: Api, namespace: str, rule: AllowedPeers) -> frozenset[str]:
    """Merge the ConfigMap's outside peers and those of ``rule``, in both directions; return all.

    Raises:
        ApiError: a request failed, as when another node has written in between.
    """
    path = f"/api/v1/namespaces/{namespace}/configmaps/{NAME}"
    try:
        meta = decode(await api.request("GET", path), _ConfigMap).metadata
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return frozenset()  # a new cluster
    listed = set(host_addresses((meta.annotations or {}).get(ANNOTATION, "").split(",")))
    rule.keep(listed)
    if (kept := rule.kept) != listed:
        changes = {ANNOTATION: ",".join(sorted(kept)) or None}
        body = {"metadata": {"resourceVersion": meta.resource_version, "annotations": changes}}
        await api.request("PATCH", path, body=body, content_type="application/merge-patch+json")
    return kept
