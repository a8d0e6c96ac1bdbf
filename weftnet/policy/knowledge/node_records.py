"""The records that Nodes publish to distinguish pod addresses from other addresses. Sans-IO.

A policy rule for all pods must match every pod's address, but watching all pods is expensive. So a
node uses the IPAM ring, the table of which peer owns which part of the address range. An address in
a Node's part of the ring either belongs to a pod or is free, unless that Node's *record* lists it
as an exception. If the owner of a part has no record, none of its addresses counts as a pod's.

Each node publishes its record by gossip, under the key ``pods`` of its peer information.

A *ring address* is the IPv4 address under which the ring records an address of either family.

Ref: docs/design/cluster.md#all-pods, docs/protocol/mesh.md#records-of-nodes.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Annotated, Final

import msgspec

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import pack
from weftnet.policy.rules.addresses import Range, number_of
from weftnet.policy.rules.fields import merged, subtract

#: A starting node publishes this instead of a record. It means that its last record still applies.
PENDING: Final = msgspec.msgpack.encode(None)
_RING_ADDRESS: Final = struct.Struct("!I")
_Name = Annotated[str, msgspec.Meta(pattern=r"^[-a-z0-9]{1,63}\Z")]


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one Node publishes about its addresses and named ports.

    ``others`` are the ring addresses of its host and of containers that are not pods, in 4 bytes
    each. ``strays`` are the packed addresses of its pods that lie outside its part of the ring.
    ``ports`` has a (port name, namespace) pair for each named port of its pods that an egress rule
    needs. A new number in ``request`` asks all nodes to confirm that they have applied the record.
    """

    others: bytes = b""
    strays: tuple[bytes, ...] = ()
    ports: tuple[tuple[_Name, _Name], ...] = ()
    request: Annotated[int, msgspec.Meta(ge=0)] = 0

    @classmethod
    def of(
        cls,
        others: Iterable[str],
        pods: Iterable[str],
        ports: Iterable[tuple[str, str]],
        owned: Collection[Range],
        plan: AddressPlan,
        allocated: Iterable[int] = (),
    ) -> NodeRecord:
        """Make the record of a Node that owns the ranges ``owned`` in the ring.

        ``others`` and ``allocated`` are the addresses that do not belong to pods, the former as
        text and the latter as ring addresses. Any of them that are also in ``pods`` count as
        addresses of pods.
        """
        ring_addresses, foreign = _in_ring(pods, plan)
        not_pods = _in_ring(others, plan)[0].union(allocated) - ring_addresses
        strays = _outside(sorted(ring_addresses), merged(owned))
        return cls(
            b"".join(map(_RING_ADDRESS.pack, sorted(not_pods))),
            tuple(sorted((*map(_RING_ADDRESS.pack, strays), *foreign))),
            tuple(sorted(set(ports))),
        )

    @classmethod
    def decode(cls, data: bytes) -> NodeRecord | None:
        """Decode a record; return None if it is malformed."""
        try:
            found = _decoder.decode(data)
        except msgspec.DecodeError, ValueError, RecursionError:
            return None
        is_valid = all(len(each) in (4, 16) for each in found.strays)
        return found if is_valid and not len(found.others) % _RING_ADDRESS.size else None

    def other_ring_addresses(self) -> Iterator[int]:
        """Yield the ring addresses in ``others``, as integers."""
        return (each for (each,) in _RING_ADDRESS.iter_unpack(self.others))


_decoder: Final = msgspec.msgpack.Decoder(NodeRecord)


def _in_ring(addresses: Iterable[str], plan: AddressPlan) -> tuple[set[int], set[bytes]]:
    """Convert addresses to ring addresses. Also return, packed, those that have no ring address."""
    ring_addresses, foreign = set(), set()
    for packed in map(pack, addresses):
        if len(packed) == _RING_ADDRESS.size:
            ring_addresses.add(int.from_bytes(packed, "big"))
        elif (ring_address := plan.ring_address(IPv6Address(packed))) is not None:
            ring_addresses.add(int(ring_address))
        else:
            foreign.add(packed)
    return ring_addresses, foreign


def _outside(ring_addresses: list[int], ranges: Iterable[Range]) -> Iterator[int]:
    """Yield the ring addresses that are in none of the ranges. Both arguments must be sorted."""
    start = 0
    for first, last in ranges:
        yield from ring_addresses[start : bisect_left(ring_addresses, first)]
        start = bisect_right(ring_addresses, last)
    yield from ring_addresses[start:]


class Coverage(msgspec.Struct, frozen=True):
    """What the records of all Nodes say about the pods that a node does not watch.

    ``unrecorded`` are the Nodes without a record, whose pods must be watched instead; None means
    all Nodes. ``ports`` maps a port name to the namespaces in which pods have such a port.
    ``removed`` are the Nodes whose ranges were reclaimed, so that their pods have lost their
    addresses. While ``is_settled`` is false, some records may not have arrived yet.
    """

    unrecorded: frozenset[str] | None = None
    ports: Mapping[str, frozenset[str]] = {}
    removed: frozenset[str] = frozenset()
    is_settled: bool = True


class PodRanges(msgspec.Struct, frozen=True):
    """The address ranges of pods, as derived from the IPAM ring and the Nodes' records.

    ``outside_peers`` are the mesh peers that are not Nodes. ``possible`` are the addresses that
    pods may have: the whole range except the parts of those peers. ``only_pods`` are the addresses
    that nothing but a pod can have. ``records`` are keyed by peer.
    """

    possible: tuple[Range, ...] = ()
    outside_peers: frozenset[int] = frozenset()
    only_pods: tuple[Range, ...] = ()
    records: Mapping[int, NodeRecord] = {}
    coverage: Coverage = Coverage()


class OwnAddresses(msgspec.Struct, frozen=True):
    """The inputs for this Node's record: addresses of pods and other containers, and port names."""

    pods: Collection[str]
    others: Collection[str]
    ports: Collection[tuple[str, str]]


def only_pods(
    pieces: Iterable[tuple[int, Range]], records: Mapping[int, NodeRecord], plan: AddressPlan
) -> tuple[Range, ...]:
    """Return the addresses that only pods can have. ``pieces`` are the ring's (owner, range)."""
    owned = merged(piece for peer, piece in pieces if peer in records)
    others = merged(
        (address, address)
        for record in records.values()
        for address in record.other_ring_addresses()
    )
    strays = [ip_address(packed) for record in records.values() for packed in record.strays]
    ring_ranges = [(int(each), int(each)) for each in strays if each.version == 4]
    foreign = [(number_of(str(each)),) * 2 for each in strays if each.version == 6]
    return tuple(merged([*in_families([*subtract(owned, others), *ring_ranges], plan), *foreign]))


def port_namespaces(records: Iterable[NodeRecord]) -> dict[str, frozenset[str]]:
    """Map each port name in the records to the namespaces in which pods have such a port."""
    found: dict[str, set[str]] = {}
    for name, namespace in (port for record in records for port in record.ports):
        found.setdefault(name, set()).add(namespace)
    return {name: frozenset(each) for name, each in found.items()}


def in_families(ring_ranges: Iterable[Range], plan: AddressPlan) -> tuple[Range, ...]:
    """Convert ranges of ring addresses to the corresponding ranges in both address families."""
    found = merged(ring_ranges)
    offsets = [0, *([number_of(str(plan.mapped(IPv4Address(0))))] if plan.prefix else [])]
    return tuple((first + offset, last + offset) for offset in offsets for first, last in found)
