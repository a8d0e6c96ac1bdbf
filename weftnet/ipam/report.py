"""This module builds a snapshot of the allocator's state for status texts, reports and metrics.

Ref: docs/reference/scripting.md#ipam-status.
"""

from __future__ import annotations

from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.queue import RequestQueue
from weftnet.ipam.allocator.waiting import list_waiting, names
from weftnet.ipam.claim import Claim
from weftnet.ipam.status import AllocatorState, EntryStatus, IpamStatus, PaxosStatus, PeerShare


def make_status(
    context: Context, queue: RequestQueue, conflicts: list[str], refusals: list[str]
) -> IpamStatus:
    """Return a snapshot of the allocator's state."""
    state = state_of(context, queue)
    paxos = None if context.state.ring else _paxos(context)
    text = state.value
    if state is AllocatorState.ELECTING and paxos is not None:
        text += f" (quorum: {paxos.quorum}, known: {paxos.known_nodes})"
    universe = context.options.universe
    claims = [(claim.ident, claim.cidr) for claim in queue.of(Claim)]
    claims += [
        (held.ident, Cidr(held.addr, held.prefix_len))
        for addr in context.state.to_claim()
        if (held := context.state.allocations.at(addr)) is not None
    ]
    return IpamStatus(
        state,
        text,
        paxos,
        universe,
        universe.size,
        context.state.space.ours_total,
        context.options.default_subnet or universe,
        *_ownership(context),
        tuple(claims),
        tuple((request.ident, request.cidr) for request in queue.of(Allocate)),
        tuple(conflicts),
        list_waiting(context, queue.waiting()),
        tuple(refusals),
    )


def state_of(context: Context, queue: RequestQueue) -> AllocatorState:
    """Return the summary of the allocator's state."""
    ring, peers = context.state.ring, context.peers
    if context.stopped:
        return AllocatorState.STOPPED
    if ring:
        owners = (entry.peer for entry in ring.entries)
        if not any(peer == ring.peer or peers.reachable(peer) for peer in owners):
            return AllocatorState.UNREACHABLE
        return AllocatorState.WAITING if queue.of(Allocate) else AllocatorState.RUNNING
    if not context.election.awaiting:
        return AllocatorState.IDLE
    return AllocatorState.ELECTING if context.election.elector else AllocatorState.OBSERVING


def _paxos(context: Context) -> PaxosStatus:
    election, peers = context.election, context.peers
    paxos = election.paxos
    voted = sorted({node.name for node in paxos.counted()})
    missing = sorted(peers.known.keys() - set(voted))
    unseen = max(0, election.others_expected - len(peers.known))
    return PaxosStatus(
        election.elector,
        len(paxos.known),
        paxos.quorum,
        tuple(map(PeerName.from_int, voted)),
        tuple(map(PeerName.from_int, missing)),
        unseen,
        _votes(context, voted, missing, unseen) if election.awaiting and voted else "",
    )


def _votes(context: Context, voted: list[int], missing: list[int], unseen: int) -> str:
    """List the peers that have voted and those that have not, and count the peers not connected."""
    parts = [f"from {names(context, voted)}"]
    if missing:
        parts.append(f"none from {names(context, missing)}")
    if unseen:
        parts.append(f"{unseen} more peer{'s' * (unseen > 1)} expected, not connected")
    return "; ".join(parts)


def _ownership(context: Context) -> tuple[tuple[EntryStatus, ...], tuple[PeerShare, ...]]:
    """Return the pieces of the ring, and each owner's share."""
    peers, ourself, ring = context.peers, context.state.peer, context.state.ring
    owners = {
        peer: (PeerName.from_int(peer), peers.nick(peer), peer == ourself or peers.reachable(peer))
        for peer in sorted(ring.peers(), key=lambda peer: -1 if peer == ourself else peer)
    }
    entries, counts = [], dict.fromkeys(owners, 0)
    for entry, (start, end) in ring.all_pieces():
        size, owner = end - start, owners[entry.peer]
        counts[entry.peer] += size
        entries.append(EntryStatus(start, size, *owner, entry.version, min(entry.free, size)))
    return tuple(entries), tuple(
        PeerShare(name, nick, counts[peer], is_reachable, peer == ourself)
        for peer, (name, nick, is_reachable) in owners.items()
    )
