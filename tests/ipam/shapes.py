"""Helpers that convert the JSON of the IPAM test vectors into our own types."""

from __future__ import annotations

from typing import Any

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range, merge_adjacent, parse_address
from weftnet.ipam.allocator.space import Space
from weftnet.ipam.ring.paxos import Claims, NodeId, ProposalId
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import RingEntry


def peer(text: str) -> int:
    return int(PeerName.parse(text))


def range_of(item: dict[str, Any], start: str = "start", end: str = "end_exclusive") -> Range:
    return Range(parse_address(item[start]), parse_address(item[end]))


def entries_of(item: dict[str, Any]) -> list[RingEntry]:
    return [
        RingEntry(parse_address(one["token"]), peer(one["peer"]), one["version"], one["free"])
        for one in item["entries"] or []
    ]


def seeds_of(item: dict[str, Any]) -> tuple[int, ...]:
    return tuple(map(peer, item["seeds"] or []))


def ring_of(item: dict[str, Any]) -> Ring:
    return Ring(range_of(item), peer(item["peer"]), entries_of(item), seeds_of(item))


def state(ring: Ring) -> tuple[object, ...]:
    return ring.universe, ring.entries, ring.seeds


def proposal(item: dict[str, Any]) -> ProposalId:
    return ProposalId(item["round"], NodeId(peer(item["proposer_name"]), int(item["proposer_uid"])))


def claims_map(items: list[dict[str, Any]]) -> dict[NodeId, Claims]:
    return {
        NodeId(peer(item["node_name"]), int(item["node_uid"])): Claims(
            proposal(item["promise"]),
            proposal(item["accepted"]),
            tuple(sorted(map(peer, item["accepted_value"] or []))),
            proposal(item["accepted_value_origin"]),
        )
        for item in items
    }


def sorted_values(known: dict[NodeId, Claims]) -> dict[NodeId, Claims]:
    return {node: one._replace(value=tuple(sorted(one.value))) for node, one in known.items()}


def ours_boundaries(space: Space) -> list[int]:
    """Return the boundaries of the allocated addresses."""
    return space._ours.boundaries


def free_boundaries(space: Space) -> list[int]:
    """Return the boundaries of the free addresses."""
    return space._free.boundaries


def owned_ranges(space: Space) -> list[Range]:
    """List the ranges of all owned addresses, adjacent ones joined."""
    return merge_adjacent(sorted([*space._ours, *space._free]))
