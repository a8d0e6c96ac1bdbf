"""The list of the cluster's peers, in a ConfigMap that all nodes read and write. Without I/O.

These annotations have the names and meanings of Weave Net's, so that its pods and Weftnet's agree
while a cluster is replaced node by node:

    kube-peers.weave.works/peers     {"Peers":[{"PeerName":"ce:…","NodeName":"n1"}]}
    kube-peers.weave.works/<peer>    name of the peer that is removing this one: a lock. In the key
                                     "_" stands for ":"

Weftnet's own data has separate annotations, since Weave Net drops unknown keys when it writes the
list:

    weft/nodes   {"ce:…": "<UID of the Node>"}: distinguishes Nodes that reuse a name
    weft/mtus    {"ce:…": 1438}: the MTU of each node's bridge
    weft/seed    name of a peer that has the IPAM ring, or is about to seed it

Each patch carries the resourceVersion that it is based on. If another node has written since, the
server rejects it (409); the node then reads the ConfigMap and decides again.

Source of truth: Weave Net 2.8 prog/kube-utils, annotations.go and peerlist.go.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, Self

import msgspec

NAME: Final = "weave-net"
_PREFIX: Final = "kube-peers.weave.works/"
_PEERS: Final = f"{_PREFIX}peers"
_NODES: Final = "weft/nodes"
_MTUS: Final = "weft/mtus"
_SEED: Final = "weft/seed"
#: The server's limit for the keys and values of all annotations of an object.
ANNOTATIONS_LEN_MAX: Final = 256 << 10
#: The smallest MTU of a bridge that a router creates.
_MTU_MIN: Final = 576


class _Peer(msgspec.Struct, rename="pascal"):
    peer_name: str = ""
    node_name: str = ""


class _Peers(msgspec.Struct, rename="pascal"):
    peers: list[_Peer] | None = None


class _Meta(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    annotations: dict[str, str] | None = None


class _ConfigMap(msgspec.Struct):
    metadata: _Meta = msgspec.field(default_factory=_Meta)


class ListedPeer(msgspec.Struct, frozen=True):
    """A listed peer and its Node.

    ``uid`` is that of the Node, "" where Weave Net runs. ``mtu`` is 0 while it is not known.
    """

    peer: str
    node: str
    uid: str = ""
    mtu: int = 0


class PeerList(msgspec.Struct, frozen=True):
    """The content of the ConfigMap; ``version`` is "" if there is none.

    ``locks`` maps a peer that is being removed to the peer that removes it. ``size_bytes`` is
    the size of all annotations.
    """

    version: str = ""
    entries: Mapping[str, ListedPeer] = msgspec.field(default_factory=dict)
    locks: Mapping[str, str] = msgspec.field(default_factory=dict)
    seed: str = ""
    size_bytes: int = 0

    @classmethod
    def read(cls, body: bytes) -> Self:
        """Parse a ConfigMap; a malformed annotation counts as empty.

        Raises:
            msgspec.DecodeError: ``body`` is not a ConfigMap.
        """
        meta = msgspec.json.decode(body, type=_ConfigMap).metadata
        stored = meta.annotations or {}
        uids = _decoded(stored.get(_NODES), dict[str, str], {})
        mtus = _decoded(stored.get(_MTUS), dict[str, int], {})
        listed = _decoded(stored.get(_PEERS), _Peers, _Peers()).peers or []
        locks = {
            key.removeprefix(_PREFIX).replace("_", ":"): value
            for key, value in stored.items()
            if key.startswith(_PREFIX) and key != _PEERS
        }
        entries = {
            name: ListedPeer(name, one.node_name, uids.get(name, ""), max(0, mtus.get(name, 0)))
            for one in listed
            if (name := one.peer_name)
        }
        size_bytes = sum(len(f"{key}{value}".encode()) for key, value in stored.items())
        return cls(meta.resource_version, entries, locks, stored.get(_SEED, ""), size_bytes)

    @property
    def lowest_mtu_peer(self) -> ListedPeer | None:
        """The peer with the smallest MTU; None if no MTU is known."""
        known = [entry for entry in self.entries.values() if entry.mtu >= _MTU_MIN]
        return min(known, key=lambda entry: (entry.mtu, entry.peer), default=None)

    # --- changes, returned as annotations to write; the value None deletes an annotation ---------

    def register(self, entry: ListedPeer) -> dict[str, str | None]:
        """Add or update a peer; return an empty dict if the list is up to date."""
        if self.entries.get(entry.peer) == entry:
            return {}
        return _listed({**self.entries, entry.peer: entry}.values())

    def choose_seed(self, peer: str) -> dict[str, str | None]:
        """Name ``peer`` as the one that has the ring, or will seed it."""
        return {} if self.seed == peer else {_SEED: peer}

    def lock(self, peer: str, remover: str) -> dict[str, str | None]:
        """Lock ``peer`` for its removal by ``remover``."""
        return {} if self.locks.get(peer) == remover else {_lock(peer): remover}

    def unlock(self, peer: str) -> dict[str, str | None]:
        """Delete the lock of ``peer``."""
        return {_lock(peer): None} if peer in self.locks else {}

    def remove(self, peer: str) -> dict[str, str | None]:
        """Delete a peer, its lock, and the locks that it held."""
        held = [one for one, remover in self.locks.items() if remover == peer]
        left = [entry for entry in self.entries.values() if entry.peer != peer]
        return {**_listed(left), **{_lock(one): None for one in held}, **self.unlock(peer)}

    def patch(self, changes: Mapping[str, str | None]) -> dict[str, Any]:
        """Return a merge patch that the server accepts only if the ConfigMap has not changed."""
        return {"metadata": {"resourceVersion": self.version, "annotations": dict(changes)}}


def created(changes: Mapping[str, str | None]) -> dict[str, Any]:
    """Return a new ConfigMap; the server rejects it if another node has created one already."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME, "annotations": {k: v for k, v in changes.items() if v}},
    }


def _lock(peer: str) -> str:
    return _PREFIX + peer.replace(":", "_")


def _listed(entries: Iterable[ListedPeer]) -> dict[str, str | None]:
    ordered = sorted(entries, key=lambda one: one.peer)
    peers = [{"PeerName": one.peer, "NodeName": one.node} for one in ordered]
    uids = {one.peer: one.uid for one in ordered if one.uid}
    mtus = {one.peer: one.mtu for one in ordered if one.mtu}
    return {
        _PEERS: json.dumps({"Peers": peers}, separators=(",", ":")),
        _NODES: json.dumps(uids, separators=(",", ":")),
        _MTUS: json.dumps(mtus, separators=(",", ":")),
    }


def _decoded(text: str | None, kind: Any, otherwise: Any) -> Any:
    try:
        return otherwise if text is None else msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, RecursionError):
        return otherwise
