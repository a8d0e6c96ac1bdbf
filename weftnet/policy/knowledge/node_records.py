"""What each Node says about its addresses, so that others need no list of all pods. Sans-IO.

An address in a Node's part of the IPAM ring is a pod's or free, unless the Node's *record* says
otherwise. The record is the key ``pods`` of its peer information. A part of the ring whose owner
has no record counts as no pod's.

Source of truth: docs/design/cluster.md#all-pods, docs/protocol/mesh.md#records-of-nodes.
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

#: Stands for the record of a node that is starting, whose last one still holds.
PENDING: Final = msgspec.msgpack.encode(None)
_NUMBER: Final = struct.Struct("!I")
_Name = Annotated[str, msgspec.Meta(pattern=r"^[-a-z0-9]{1,63}\Z")]


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The exceptions of one Node.

    ``others`` are the addresses of its host and of containers that are no pods, as numbers of the
    ring, in 4 bytes each. ``strays`` are the packed addresses of pods outside of its part of the
    ring. ``ports`` has name and namespace of its pods' ports, for the names that rules need.
    A new ``request`` asks all nodes for a confirmation.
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
        """Make the record of a Node with the ranges ``owned``.

        ``allocated`` are further ``others``, as numbers of the ring. Both may include ``pods``.
        """
        numbers, foreign = _in_ring(pods, plan)
        not_pods = _in_ring(others, plan)[0].union(allocated) - numbers
        strays = _outside(sorted(numbers), merged(owned))
        return cls(
            b"".join(map(_NUMBER.pack, sorted(not_pods))),
            tuple(sorted((*map(_NUMBER.pack, strays), *foreign))),
            tuple(sorted(set(ports))),
        )

    @classmethod
    def decode(cls, data: bytes) -> NodeRecord | None:
        """Decode a record; return None if it is malformed."""
        try:
            found = _decoder.decode(data)
        except (msgspec.DecodeError, ValueError, RecursionError):
            return None
        is_valid = all(len(each) in (4, 16) for each in found.strays)
        return found if is_valid and not len(found.others) % _NUMBER.size else None

    def other_numbers(self) -> Iterator[int]:
        """Yield the numbers in ``others``."""
        return (each for (each,) in _NUMBER.iter_unpack(self.others))


_decoder: Final = msgspec.msgpack.Decoder(NodeRecord)


def _in_ring(addresses: Iterable[str], plan: AddressPlan) -> tuple[set[int], set[bytes]]:
    """Return the ring's numbers for addresses, and those that have no number, packed."""
    numbers, foreign = set(), set()
    for packed in map(pack, addresses):
        if len(packed) == _NUMBER.size:
            numbers.add(int.from_bytes(packed, "big"))
        elif (ring_address := plan.ring_address(IPv6Address(packed))) is not None:
            numbers.add(int(ring_address))
        else:
            foreign.add(packed)
    return numbers, foreign


def _outside(numbers: list[int], ranges: Iterable[Range]) -> Iterator[int]:
    """Yield the numbers that are in no range; both are in order."""
    start = 0
    for first, last in ranges:
        yield from numbers[start : bisect_left(numbers, first)]
        start = bisect_right(numbers, last)
    yield from numbers[start:]


class Coverage(msgspec.Struct, frozen=True):
    """What the records of all Nodes say about the pods that a node does not watch.

    ``unrecorded`` are the Nodes whose pods have to be watched instead; None stands for all.
    ``ports`` has the namespaces in which pods have a port of some name. Pods of the
    ``removed`` Nodes have lost their addresses. Until it ``is_settled``, records may be missing.
    """

    unrecorded: frozenset[str] | None = None
    ports: Mapping[str, frozenset[str]] = {}
    removed: frozenset[str] = frozenset()
    is_settled: bool = True


class PodRanges(msgspec.Struct, frozen=True):
    """What ring and peers say about the addresses that no watched pod has.

    ``possible`` are those that pods may have: all but the parts of the ``outside_peers``, which are
    no Nodes. ``only_pods`` are those that nothing else has. ``records`` are by peer.
    """

    possible: tuple[Range, ...] = ()
    outside_peers: frozenset[int] = frozenset()
    only_pods: tuple[Range, ...] = ()
    records: Mapping[int, NodeRecord] = {}
    coverage: Coverage = Coverage()


class OwnAddresses(msgspec.Struct, frozen=True):
    """The addresses of this host's pods and other containers, and ``ports`` for its record."""

    pods: Collection[str]
    others: Collection[str]
    ports: Collection[tuple[str, str]]


def only_pods(
    pieces: Iterable[tuple[int, Range]], records: Mapping[int, NodeRecord], plan: AddressPlan
) -> tuple[Range, ...]:
    """Return the addresses that only pods have, given the ring's pieces with their owners."""
    owned = merged(piece for peer, piece in pieces if peer in records)
    others = merged((each, each) for one in records.values() for each in one.other_numbers())
    strays = [ip_address(each) for one in records.values() for each in one.strays]
    numbers = [(int(each), int(each)) for each in strays if each.version == 4]
    foreign = [(number_of(str(each)),) * 2 for each in strays if each.version == 6]
    return tuple(merged([*in_families([*subtract(owned, others), *numbers], plan), *foreign]))


def port_namespaces(records: Iterable[NodeRecord]) -> dict[str, frozenset[str]]:
    """Return the namespaces for each name of a port."""
    found: dict[str, set[str]] = {}
    for name, namespace in (each for one in records for each in one.ports):
        found.setdefault(name, set()).add(namespace)
    return {name: frozenset(each) for name, each in found.items()}


def in_families(numbers: Iterable[Range], plan: AddressPlan) -> tuple[Range, ...]:
    """Return the addresses of both families for ranges of the ring."""
    found = merged(numbers)
    offsets = [0, *([number_of(str(plan.mapped(IPv4Address(0))))] if plan.prefix else [])]
    return tuple((first + each, last + each) for each in offsets for first, last in found)
