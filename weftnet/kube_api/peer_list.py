"""This module reads and writes the ConfigMap ``weave-net``. Sans-IO.

Weave Net lists all its peers in that ConfigMap. Weftnet also uses it to agree on one IPAM ring.
All data is in the ConfigMap's annotations.

These annotations are Weave Net's:

    kube-peers.weave.works/peers     {"Peers":[{"PeerName":"ce:…","NodeName":"n1"}]}
    kube-peers.weave.works/<peer>    name of the peer that is removing this one: a lock. In the key
                                     "_" stands for ":"

Weftnet's own data has separate annotations, since Weave Net drops unknown keys when it writes the
list:

    weft/nodes   {"ce:…": "<UID of the Node>"}: distinguishes Nodes that reuse a name
    weft/mtus    {"ce:…": 1438}: the MTU of each node's bridge
    weft/keyed   ["ce:…"]: the peers that have a host key
    weft/seed    name of a peer that has the IPAM ring, or is about to seed it
    weft/ring    {"name":"ce:…","nodes":0}: the cluster's ring

Each patch carries the resourceVersion that it is based on. If another node has written since, the
server rejects it (409); the node then reads the ConfigMap and decides again.

Ref: Weave Net 2.8 prog/kube-utils, annotations.go and peerlist.go.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, Self

import msgspec

from weftnet.kube_api.errors import decode
from weftnet.kube_api.nodes import MTUS, PEER_NAME

NAME: Final = "weave-net"
_PREFIX: Final = "kube-peers.weave.works/"
_PEERS: Final = f"{_PREFIX}peers"
_NODES: Final = "weft/nodes"
_MTUS: Final = "weft/mtus"
_KEYED: Final = "weft/keyed"
_SEED: Final = "weft/seed"
_RING: Final = "weft/ring"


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


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A peer and its Node.

    ``uid`` is that of the Node, "" where Weave Net runs. ``mtu`` is 0 while it is not known.
    """

    peer: str
    node: str
    uid: str = ""
    mtu: int = 0
    has_key: bool = False


class RingRecord(msgspec.Struct, frozen=True):
    """The name of the cluster's IPAM ring, and how many nodes had the ring when it was recorded.

    ``nodes`` is 0 if the ring was recorded when it was seeded.
    """

    name: str = ""
    nodes: int = 0


class PeerList(msgspec.Struct, frozen=True):
    """The content of the ConfigMap; ``version`` is "" if there is none.

    ``locks`` maps a peer that is being removed to the peer that removes it. ``lowest_mtu`` is the
    smallest MTU among the entries at the time when they were read.
    """

    version: str = ""
    entries: Mapping[str, Member] = msgspec.field(default_factory=dict)
    locks: Mapping[str, str] = msgspec.field(default_factory=dict)
    seed: str = ""
    lowest_mtu: int = MTUS.stop
    ring: RingRecord = RingRecord()

    @classmethod
    def read(cls, body: bytes) -> Self:
        """Parse a ConfigMap; a malformed annotation counts as empty.

        Raises:
            ApiError: ``body`` is not a ConfigMap.
        """
        meta = decode(body, _ConfigMap).metadata
        stored = meta.annotations or {}
        uids = _decoded(stored.get(_NODES), dict[str, str], {})
        mtus = _decoded(stored.get(_MTUS), dict[str, int], {})
        keyed = _decoded(stored.get(_KEYED), set[str], ())
        listed = _decoded(stored.get(_PEERS), _Peers, _Peers()).peers or []
        locks = {
            key.removeprefix(_PREFIX).replace("_", ":"): value
            for key, value in stored.items()
            if key.startswith(_PREFIX) and key != _PEERS
        }
        mtus = {peer: mtu for peer, mtu in mtus.items() if mtu in MTUS}
        entries = {
            name: Member(name, one.node_name, uids.get(name, ""), mtus.get(name, 0), name in keyed)
            for one in listed
            if PEER_NAME.fullmatch(name := one.peer_name)
        }
        lowest = min((each.mtu for each in entries.values() if each.mtu), default=MTUS.stop)
        ring = _decoded(stored.get(_RING), RingRecord, RingRecord())
        return cls(meta.resource_version, entries, locks, stored.get(_SEED, ""), lowest, ring)

    def body(self, before: PeerList) -> dict[str, Any]:
        """Return a merge patch from ``before`` to this content; a new ConfigMap if none exists."""
        locks = {_lock(peer): self.locks.get(peer) for peer in (*before.locks, *self.locks)}
        annotations = {**_listed(self.entries.values()), **locks, _SEED: self.seed}
        if self.ring.name:
            annotations[_RING] = msgspec.json.encode(self.ring).decode()
        which = {"resourceVersion": self.version} if self.version else {"name": NAME}
        metadata = {**which, "annotations": annotations}
        return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}


def _lock(peer: str) -> str:
    return _PREFIX + peer.replace(":", "_")


def _listed(entries: Iterable[Member]) -> dict[str, str]:
    ordered = sorted(entries, key=lambda one: one.peer)
    peers = [{"PeerName": one.peer, "NodeName": one.node} for one in ordered]
    uids = {one.peer: one.uid for one in ordered if one.uid}
    mtus = {one.peer: one.mtu for one in ordered if one.mtu}
    return {
        _PEERS: json.dumps({"Peers": peers}, separators=(",", ":")),
        _NODES: json.dumps(uids, separators=(",", ":")),
        _MTUS: json.dumps(mtus, separators=(",", ":")),
        _KEYED: json.dumps([one.peer for one in ordered if one.has_key], separators=(",", ":")),
    }


def _decoded(text: str | None, kind: Any, otherwise: Any) -> Any:
    try:
        return otherwise if text is None else msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError, RecursionError:
        return otherwise
