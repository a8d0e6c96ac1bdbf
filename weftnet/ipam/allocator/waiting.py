"""This module explains why requests for addresses wait, on which peer, and what the user can do.

Ref: docs/reference/scripting.md#ipam-status.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.contract.advice import check_host, if_gone
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.queue import AWAITS_RING, AddressRequest, WaitingRequest
from weftnet.ipam.claim import Claim
from weftnet.ipam.options import Mode
from weftnet.ipam.status import Waiting, WaitReason

#: Maximum number of peers that one line names.
NAMES_MAX: Final = 8


def list_waiting(context: Context, requests: Iterable[WaitingRequest[Any]]) -> tuple[Waiting, ...]:
    """Explain what each of these requests waits for."""
    found = []
    known: dict[tuple[type, Cidr | None], tuple[str, WaitReason]] = {}
    for request in requests:
        ident, cidr = (
            (request.ident, request.cidr) if isinstance(request, AddressRequest) else ("", None)
        )
        if (key := (type(request), cidr)) not in known:
            known[key] = explain(context, request)
        found.append(Waiting(ident, *known[key]))
    return tuple(found)


def explain(context: Context, request: WaitingRequest[Any]) -> tuple[str, WaitReason]:
    """Return why one request waits, as a text and as a WaitReason."""
    if context.hold_down.is_restoring:
        remedy = "if the network has no other host, run 'weft drain --undo'"
        return f"a peer's ring, since this host was restored; {remedy}", WaitReason.UNREACHABLE_PEER
    if not context.state.ring:
        return f"{AWAITS_RING}; {_missing_votes(context)}", WaitReason.RING
    if isinstance(request, Claim):
        return _owner(context, request.cidr)
    if isinstance(request, AddressRequest):
        detail, reason = _shortage(context, request.cidr)
        return f"a free address in {request.cidr}; {detail}", reason
    return "a response", WaitReason.RESPONSE


def _missing_votes(context: Context) -> str:
    """Name the peers whose votes are missing."""
    election, peers = context.election, context.peers
    if context.options.mode is Mode.OBSERVER:
        return "a node that is not an observer has to start the election: run 'weft prime' there"
    voted = {node.name for node in election.paxos.counted()}
    missing = sorted(peers.known.keys() - voted)
    unseen = max(0, election.others_expected - len(peers.known))
    parts = []
    if missing:
        parts.append(f"no vote yet from {names(context, missing)}")
    if unseen:
        first = "start them, and run 'weft doctor' here and there to find a closed port"
        danger = "since they could otherwise initialise a second ring"
        remedy = f"{first}; only if they will never join, run 'weft forget' for them, {danger}"
        if context.options.expected > 1:
            smaller = "give all nodes a smaller --ipalloc-init consensus=N"
            remedy = f"{first}; only if they will never join, {smaller}, {danger}"
        parts.append(f"{unseen} more peer{'s' * (unseen > 1)} expected, not connected: {remedy}")
    return "; ".join(parts) or "the nodes are voting"


def _owner(context: Context, cidr: Cidr) -> tuple[str, WaitReason]:
    """Explain why a claim waits, and name the owner of the claimed address."""
    if cidr.addr in context.contested:
        return f"{cidr}; this host has it, and is moving to another address", WaitReason.RESPONSE
    owner = context.state.ring.owner(cidr.addr)
    if context.peers.reachable(owner):
        return (
            f"{cidr}; {names(context, [owner])} owns it and has not responded yet",
            WaitReason.RESPONSE,
        )
    return f"{cidr}; it belongs to {_lost(context, [owner])}", WaitReason.UNREACHABLE_PEER


def _shortage(context: Context, subnet: Cidr) -> tuple[str, WaitReason]:
    """Explain why an allocation waits, and name the peers with free addresses in the subnet."""
    if context.hold_down.has_duplicate_name:
        text = "another host has this one's name: give one of them another --name"
        return text, WaitReason.DUPLICATE_NAME
    if context.hold_down.covers(subnet.range):
        text = "the free ones are in hold-down for a few seconds, since other hosts may claim them"
        return text, WaitReason.HOLD_DOWN
    free = context.free_of_peers(subnet.range)
    unreachable = sorted(peer for peer in free if not context.peers.reachable(peer))
    if unreachable:
        count = sum(free[peer] for peer in unreachable)
        return (
            f"{count} of them belong to {_lost(context, unreachable)}",
            WaitReason.UNREACHABLE_PEER,
        )
    if free:
        return (
            f"{names(context, sorted(free))} has some and has not responded yet",
            WaitReason.RESPONSE,
        )
    if context.options.in_cluster:
        return "all are in use, or reserved by annotations", WaitReason.EXHAUSTED
    return "all are in use: detach containers, or use another subnet", WaitReason.EXHAUSTED


def _lost(context: Context, peers: list[int]) -> str:
    """Name unreachable owners, with advice.

    The advice refers to ``weft status``, because only the node's warnings know which command
    removes a host in this installation.
    """
    last = "'weft status' says how to remove a host that is gone for good"
    if context.options.in_cluster:
        last = if_gone("delete its Node")
    state = "which is unreachable; " if len(peers) == 1 else "which are unreachable; for each, "
    return f"{names(context, peers)}, {state}{check_host()}; {last}"


def names(context: Context, peers: Iterable[int]) -> str:
    """Format a list of peers by name and nickname, shortened to ``NAMES_MAX`` peers."""
    named = [format_peer(PeerName.from_int(peer), context.peers.nick(peer)) for peer in peers]
    return list_some(named, NAMES_MAX)
