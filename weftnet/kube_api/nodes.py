"""This module parses Kubernetes Nodes, and chooses the Nodes that a peer dials. Sans-IO.

In a full mesh, a peer dials up to 64 other Nodes. In a *thin mesh*, each peer connects to only a
few others, and joins by dialling a few Nodes that are called its *contacts*.
"""

from __future__ import annotations

import re
import sys
import zlib
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Any, Final

import msgspec

from weftnet.base.ip import OR, Family

PATH: Final = "/api/v1/nodes"
UNAVAILABLE: Final = "NetworkUnavailable"
#: The annotation with the public key by which nodes exchange their records of the connections that
#: network policy has denied.
DENIALS_KEY: Final = "weft/denials-key"
#: The annotation with the peer's name and its public host key, followed by whether the network is
#: locked. A peer that has given its key up writes NO_KEY after its name, and then FOR_PASSWORD if
#: it uses a password instead.
HOST_KEY: Final = "weft/host-key"
NO_KEY: Final = "none"
FOR_PASSWORD: Final = "password"
PEER: Final = "weft/peer"
MTU: Final = "weft/mtu"
BRIDGE_ADDRESSES: Final = "weft/bridge-addresses"
HAS_RING: Final = "weft/has-ring"
RING: Final = "weft/ring"
REVISION: Final = "weft/revision"
#: All annotations that a node writes on its Node.
ANNOTATIONS: Final = (DENIALS_KEY, HOST_KEY, PEER, MTU, BRIDGE_ADDRESSES, HAS_RING, RING, REVISION)
#: The message of our NetworkUnavailable condition.
MESSAGE: Final = "Weftnet provides the pod network of this node"
#: The reason that Weave Net writes into that condition at each start. A Node with this reason runs
#: Weave Net, and any annotations of ours on it are stale.
_LEGACY_REASON: Final = "WeaveIsUp"
#: The MTUs that a router's bridge can have.
MTUS: Final = range(576, 1 << 16)
PEER_NAME: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")
_BRIDGE_ADDRESSES_MAX: Final = 64
_HOST_KEY_LEN_MAX: Final = 128
_RING_LEN_MAX: Final = 64
#: Maximum number of peers that a node dials by itself; it finds the others by discovery.
PEERS_MAX: Final = 64
#: Number of working peers that a node of a thin mesh dials, in each of its families.
CONTACTS: Final = 3
#: Types of addresses, the preferred one first.
_TYPES: Final = ("InternalIP", "ExternalIP")


class ClusterNode(msgspec.Struct, frozen=True):
    """The fields of a Kubernetes Node that we use.

    The fields from ``denials_key`` to ``revision`` come from annotations, and are empty if the
    annotation is missing or malformed.

    Attributes:
        address: The first of ``addresses``, or "" if the Node has none.
        has_network: True if the condition NetworkUnavailable is False; None if it is absent.
        pod_cidrs: The ranges that the cluster has assigned to the Node's pods.
        is_down: Whether the Node's kubelet has stopped reporting.
        addresses: The Node's IP addresses, IPv4 before IPv6, in order of preference.
        bridge_addresses: The host's own addresses in the pod network.
        revision: The revision of the DaemonSet's pod on this Node, once that pod has been Ready.
        is_legacy: Whether Weave Net was the last to serve the Node. If so, ``peer`` and ``mtu``
            may be stale.
    """

    name: str
    uid: str
    address: str
    has_network: bool | None
    pod_cidrs: tuple[str, ...] = ()
    is_down: bool = False
    addresses: tuple[str, ...] = ()
    denials_key: str = ""
    host_key: str = ""
    peer: str = ""
    mtu: int = 0
    bridge_addresses: tuple[str, ...] = ()
    has_ring: bool = False
    revision: str = ""
    is_legacy: bool = False
    is_ready: bool = False
    #: The annotation with the name of the router's ring; "" without a ring, and with Weave Net.
    ring: str = ""

    @property
    def has_router(self) -> bool:
        """Whether Weftnet or Weave Net has run on the Node."""
        return bool(self.peer) or self.is_legacy

    @property
    def has_key(self) -> bool:
        """Whether the Node's router has a host key."""
        return bool(self.host_key) and not (self.is_legacy or self.gave_up_key)

    @property
    def gave_up_key(self) -> bool:
        """Whether the Node's router was told to give its host key up."""
        return gives_up_key(self.host_key)

    def address_in(self, family: Family) -> str:
        """Return the preferred address in a family; "" if the Node has none of it."""
        known = filter(None, (self.address, *self.addresses))
        return next((each for each in known if Family.of(each) is family), "")


def gives_up_key(annotation: str) -> bool:
    """Return whether the annotation HOST_KEY says that a peer has given its key up."""
    return annotation.split()[1:2] == [NO_KEY]


class _Meta(msgspec.Struct):
    name: str
    uid: str
    annotations: dict[str, str] | None = None


class _Address(msgspec.Struct):
    type: str = ""
    address: str = ""


class _Condition(msgspec.Struct):
    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""


class _State(msgspec.Struct):
    addresses: list[_Address] | None = None
    conditions: list[_Condition] | None = None


class _Spec(msgspec.Struct, rename={"first": "podCIDR", "ranges": "podCIDRs"}):
    first: str = ""
    ranges: list[str] | None = None


class _Node(msgspec.Struct):
    metadata: _Meta
    spec: _Spec = msgspec.field(default_factory=_Spec)
    status: _State = msgspec.field(default_factory=_State)


_decoder: Final = msgspec.json.Decoder(_Node)


def read_node(raw: msgspec.Raw | bytes) -> ClusterNode:
    """Read a Node's JSON.

    Raises:
        msgspec.DecodeError: ``raw`` is not a Node.
    """
    found = _decoder.decode(raw)
    conditions = {one.type: one for one in found.status.conditions or ()}
    ready = conditions.get("Ready", _Condition()).status
    network = conditions.get(UNAVAILABLE, _Condition())
    is_legacy = network.status == "False" and network.reason == _LEGACY_REASON
    annotations = found.metadata.annotations or {}
    current = {} if is_legacy else annotations
    peer = annotations.get(PEER, "")
    addresses = _addresses(found.status.addresses or ())
    return ClusterNode(
        found.metadata.name,
        found.metadata.uid,
        addresses[0] if addresses else "",
        network.status == "False" if network.type else None,
        tuple(_ranges(found.spec.ranges or [found.spec.first])),
        is_down=ready == "Unknown",
        addresses=addresses,
        denials_key=annotations.get(DENIALS_KEY, ""),
        host_key=annotations.get(HOST_KEY, "")[:_HOST_KEY_LEN_MAX],
        peer=peer if PEER_NAME.fullmatch(peer) else "",
        mtu=_mtu(annotations.get(MTU, "")),
        bridge_addresses=bridge_addresses(current.get(BRIDGE_ADDRESSES, "").split(",")),
        has_ring=current.get(HAS_RING) == "true",
        revision=current.get(REVISION, ""),
        is_legacy=is_legacy,
        is_ready=ready == "True",
        ring=sys.intern(current.get(RING, "")[:_RING_LEN_MAX]) if HAS_RING in current else "",
    )


def _mtu(text: str) -> int:
    with suppress(ValueError):
        if int(text) in MTUS:
            return int(text)
    return 0


def bridge_addresses(texts: Sequence[str]) -> tuple[str, ...]:
    """Return the valid addresses among the first 64 of ``texts``, normalised and sorted."""
    return tuple(sorted(host_addresses(filter(None, texts[:_BRIDGE_ADDRESSES_MAX]))))


def _ranges(given: Iterable[str]) -> Iterator[str]:
    for text in given:
        with suppress(ValueError):
            yield str(ip_network(text, strict=False))


def _addresses(given: Collection[_Address]) -> tuple[str, ...]:
    found = host_addresses(one.address for kind in _TYPES for one in given if one.type == kind)
    return tuple(sorted(dict.fromkeys(found), key=lambda each: Family.of(each).version))


def host_addresses(texts: Iterable[str]) -> Iterator[str]:
    """Yield the texts that are addresses at which a host can be dialled, in normalised form."""
    for text in texts:
        try:
            address = ip_address(text)
        except ValueError:
            continue
        is_special = isinstance(address, IPv6Address) and (
            address.is_link_local or address.scope_id or address.ipv4_mapped
        )
        if not (address.is_unspecified or is_special):
            yield str(address)


class Groups[K]:
    """An index that groups names by a key. A name has one key. Groups are sorted by ``order``."""

    def __init__(self, order: Callable[[str], Any] = str) -> None:
        self._order = order
        self._keys: dict[str, K] = {}
        self._groups: dict[K, list[str]] = {}

    def put(self, name: str, key: K | None) -> K | None:
        """Move a name to the group ``key``, or remove it if ``key`` is None; return its old key."""
        if (before := self._keys.get(name)) == key:
            return before
        if before is not None:
            group = self._groups[self._keys.pop(name)]
            del group[bisect_left(group, self._order(name), key=self._order)]
            if not group:
                del self._groups[before]
        if key is not None:
            self._keys[name] = key
            insort(self._groups.setdefault(key, []), name, key=self._order)
        return before

    def __getitem__(self, key: K) -> Sequence[str]:
        return self._groups.get(key, ())

    def __iter__(self) -> Iterator[K]:
        return iter(self._groups)


class Candidates:
    """An index of the few Nodes that can become contacts.

    :func:`contacts_of` returns the same result for these candidates as for all ``nodes``, without
    sorting the whole cluster.
    """

    def __init__(self, nodes: Mapping[str, ClusterNode]) -> None:
        self._nodes = nodes
        self._kinds: Groups[tuple[bool, ...]] = Groups(_contact_order)

    def node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        """Follow a change of ``nodes``."""
        if new is not None:
            families = (bool(new.address_in(each)) for each in Family)
            self._kinds.put(new.name, (new.is_down, *families))
        elif old is not None:
            self._kinds.put(old.name, None)

    def of(self, own_name: str) -> list[ClusterNode]:
        """List the Node ``own_name`` and all candidates."""
        first = (name for kind in self._kinds for name in self._kinds[kind][: PEERS_MAX + 1])
        return [self._nodes[name] for name in {own_name, *first}]


def _contact_order(name: str) -> tuple[int, str]:
    return zlib.crc32(name.encode()), name


def peers_of(nodes: Collection[ClusterNode], own_name: str) -> list[str]:
    """Return the peers that a node of a full mesh dials, in order of their Nodes' names.

    With up to 64 other nodes these are all of them. In a larger cluster they are the nodes that
    come after this one by name, and some more at exponentially growing distances. Any two nodes are
    then a few hops apart, even if many are down, and discovery finds the others.
    """
    targets = _targets(nodes, own_name)
    ordered = sorted(nodes, key=lambda one: one.name)
    names = [one.name for one in ordered]
    at = names.index(own_name) if own_name in names else 0
    after = [one for one in ordered[at:] + ordered[:at] if one.name in targets]
    if len(after) > PEERS_MAX:
        far = (1 << exponent for exponent in range(len(after).bit_length()))
        indexes = {*range(PEERS_MAX // 2), *(distance - 1 for distance in far)}
        after = [after[index] for index in indexes if index < len(after)]
    return [targets[one.name] for one in sorted(after, key=lambda one: one.name)]


def contacts_of(
    nodes: Collection[ClusterNode], own_name: str, failing: Container[str] = ()
) -> list[str]:
    """Return the few peers by which a node joins a thin mesh.

    All nodes choose the first Nodes in the same order, so the mesh cannot split into islands. For
    each chosen Node whose addresses are all ``failing``, the next Node is added. The order is by a
    hash of the name, because Nodes with similar names often fail together, or have no router.
    """
    targets = _targets(nodes, own_name)
    ordered = sorted(
        (one for one in nodes if one.name in targets),
        key=lambda one: (one.is_down, _contact_order(one.name)),
    )
    own = next((one for one in nodes if one.name == own_name), None)
    # A dual-stack node dials contacts in both IP families, and so connects the two groups of Nodes.
    groups = (
        [one for one in ordered if one.address_in(family)]
        for family in Family
        if own is not None and own.address_in(family)
    )
    found: set[str] = set()
    for group in list(filter(None, groups)) or [ordered]:
        working = 0
        for one in group[:PEERS_MAX]:
            found.add(targets[one.name])
            working += any(each not in failing for each in targets[one.name].split(OR))
            if working == CONTACTS:
                break
    return sorted(found)


def _targets(nodes: Collection[ClusterNode], own_name: str) -> dict[str, str]:
    """Return each other Node as a configured peer: its addresses in the families that both have.

    Our own addresses are left out. A Node at another site may have our private address, and a Node
    behind the same NAT has our public one.

    A Node that shares no family with ours is not dialled, because dual-stack Nodes relay to it. If
    the cluster has no dual-stack Node, it is dialled anyway, because a host may have more addresses
    than its Node shows.
    """
    own = next((one for one in nodes if one.name == own_name), None)
    ours = () if own is None else own.addresses
    families = set(map(Family.of, ours))
    is_relayed = bool(ours) and any(all(map(one.address_in, Family)) for one in nodes)
    found = {}
    for one in nodes:
        shared = [each for each in one.addresses if Family.of(each) in families]
        usable = shared if shared or is_relayed else one.addresses
        if text := OR.join(each for each in usable if each not in ours):
            found[one.name] = text
    return found
