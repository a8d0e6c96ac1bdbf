"""Allocator is the sans-IO core of one node's address allocation; IpamService drives it.

Its inputs are requests, messages of other peers, the topology and the time. Its outputs are events
(:mod:`weftnet.ipam.events`), changes to make durable (:mod:`weftnet.ipam.store`) and the next
deadline. :mod:`weftnet.ipam` explains the terms *ring*, *piece*, *ident* and *donation*.

A request is an object that holds its own result (:class:`weftnet.ipam.events.Request`). It works on
the allocator's parts, which are attributes. ``now`` is always a monotonic time in seconds.

Ref: docs/protocol/addresses.md#address-allocation.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

from weftnet.base.errors import ClaimConflictError, LocalProtocolError
from weftnet.base.names import PeerName
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.duplicates import Duplicates
from weftnet.ipam.allocator.election import Election
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.hold_down import HoldDown
from weftnet.ipam.allocator.lifecycle import Lifecycle
from weftnet.ipam.allocator.lookups import NO_LOOKUPS, Lookups
from weftnet.ipam.allocator.outside import OutsideLists
from weftnet.ipam.allocator.peer_states import PeerStates
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.allocator.queue import RequestQueue, WaitingRequest
from weftnet.ipam.allocator.shares import Shares
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.allocator.subnets import NamedSubnets
from weftnet.ipam.allocator.waiting import explain
from weftnet.ipam.claim import Claim
from weftnet.ipam.events import Broadcast, Event, Request, SendUnicast
from weftnet.ipam.options import AllocatorOptions, KnownPeer, Mode
from weftnet.ipam.report import make_status
from weftnet.ipam.ring.delta import DIGEST_LEN, Delta, encode_digest
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.status import IpamStatus, WaitReason
from weftnet.ipam.store import Allocation, IpamChange, StoredIpam
from weftnet.ipam.wire import GossipState, RingState

#: The interval at which waiting requests are retried unconditionally.
TICK_S: Final = 5.0


class Allocator:
    """The allocator of one node.

    ``rng`` decides the order of donors and the back-off of elections.
    """

    def __init__(
        self,
        options: AllocatorOptions,
        now: float,
        rng: random.Random,
        lookups: Lookups = NO_LOOKUPS,
    ) -> None:
        self.options = options
        #: The numbers of ignored messages and refused merges, by reason.
        self.counters: Counter[str] = Counter()
        self._now = self._started = now
        peers = PeerRegistry(int(options.name), options.nick, options.uid, lookups.listed_nick)
        universe = options.universe.range
        self._out = EventBuffer(self._state_event)
        self._reads_deltas = lookups.reads_deltas
        state = LocalState(
            options.name, universe, options.reuse_delay_s, in_cluster=options.in_cluster
        )
        #: Addresses in use both here and on another host.
        self.duplicates = Duplicates(
            state, peers, self._out, lookups, in_cluster=options.in_cluster
        )
        #: Addresses in use, here and on other hosts, that their host does not own in the ring.
        self.outside = OutsideLists(
            state,
            peers,
            self._out,
            rng,
            self.counters,
            options.uid,
            self._lists_changed,
            self.duplicates,
            now,
        )
        self.context = Context(
            options,
            rng,
            state,
            peers,
            Election(options, peers, now, rng),
            self._out,
            self.outside,
            HoldDown(state, self.outside),
            self._gossip_changed,
        )
        self.donations = Donations(self.context, self.counters)
        self.shares = Shares(self.context, self.donations)
        self.peer_states = PeerStates(self.context, self.donations, self.shares, self.counters)
        self.queue = RequestQueue(self.context, self.donations, lookups.container_at)
        self.lifecycle = Lifecycle(self.context, self.queue, self.donations)
        self._encoded: bytes | None = None
        self._digest: bytes | None = None
        self._tick_at = now + TICK_S
        #: After a failed commit, the time at which to retry writing the state that is not stored.
        self._store_at: float | None = None

    # --- start -----------------------------------------------------------------------------------

    def restore(
        self,
        stored: StoredIpam,
        in_use: Iterable[Allocation],
        now: float,
        on_bridge: Iterable[Allocation] = (),
    ) -> None:
        """Load the state from the store. Called once, before anything else.

        ``in_use`` are the addresses that were found on this host, on attached containers and on the
        bridge, whether they are stored or not. They are claimed before anything is allocated. If
        another peer owns such an address, the address is requested from that peer, and is not
        allocated again meanwhile. ``on_bridge`` are treated like ``in_use``, but only if the store
        has no allocation for them.

        If the stored state belongs to another peer name or range, it is dropped with a Notice.
        """
        state = self.context.state
        notices = [state.load(stored), *map(state.adopt, in_use)]
        state.cooldown.add(stored.cooldown, now)
        self.context.stopped = stored.drained and notices[0] is None
        notices += [
            state.adopt(found) for found in on_bridge if state.allocations.at(found.addr) is None
        ]
        for notice in notices:
            if notice is not None:
                self._out.notice(notice, warning=True)
        self.context.election.had_addresses = bool(state.unconfirmed)
        if self.options.mode is Mode.SEED or state.unconfirmed:
            self.context.establish(now)
        if self.options.stale_s and state.ring.peers() - {state.peer}:
            owned = state.ring.owned_joined(state.peer)
            self.context.hold_down.begin(owned, now + self.options.stale_s, stale=True)
        if not self.context.stopped:
            self.queue.claim_unconfirmed(now)

    # --- requests --------------------------------------------------------------------------------

    def submit(self, request: Request[Any], now: float) -> None:
        """Start a request. It comes back as an event when it is done."""
        self._now = now
        request.start(self, now)

    def cancel(self, request: Request[Any], now: float) -> None:
        """Withdraw a request whose caller has left, unless it is done."""
        self._now = now
        if not request.is_done:
            request.cancel(self, now)

    def retry(self, now: float) -> None:
        """Retry all waiting requests."""
        self._now = now
        if self.context.stopped:
            self.lifecycle.hand_on(now)
            return
        if not self.context.state.ring and self.queue:
            self.context.establish(now)
        self.queue.claim_unconfirmed(now)
        self.queue.retry(now)
        self.shares.reconcile(now)

    def seed_ring(self, now: float) -> None:
        """Initialise the ring with this node as the owner of the whole range, if there is none.

        This is for clusters in which something other than the election decides which node seeds the
        ring.
        """
        self._now = now
        if self.context.seed_alone(now):
            self.retry(now)

    def keep(self, addr: int, reason: str, now: float) -> None:
        """Let the host keep a contested address of its own, and refuse the claims that wait."""
        self.donations.end_contest(addr, now)
        for claim in self._claims_of(addr):
            text = f"address {claim.cidr} is the host's, which cannot move to another: {reason}"
            self.queue.fail(claim, ClaimConflictError(text))

    # --- the mesh --------------------------------------------------------------------------------

    def set_topology(self, peers: Iterable[KnownPeer], now: float) -> None:
        """Update the list of all reachable peers, which may include this node."""
        if self.context.peers.set_topology(peers, self.context.state.ring.peers()):
            self.outside.peer_joined(now)
            self.context.election.peer_joined(now)
            self.shares.peer_joined()
        self.donations.topology_changed()
        self._gossip_changed()
        self.lifecycle.topology_changed(now)
        if not self.context.state.ring:
            self.context.election.targets_changed(now)
            if self.context.election.topology_changed():
                self._out.broadcast()
            self._retry_if(self.context.seed_if_decided(now), now)
        self.retry(now)

    def set_targets(self, count: int, now: float) -> None:
        """Set the number of configured peers, excluding this node."""
        self.context.peers.targets = count
        self.context.election.targets_changed(now)

    def set_leased(self, leased: Mapping[int, bool], now: float) -> None:
        """Set the addresses that Kubernetes Leases grant to this node.

        A claim of such an address succeeds without the consent of its owner in the ring. If the
        address maps to True, it is still requested from its owner afterwards, so that peers that do
        not read Leases learn that the address is taken.
        """
        if leased != self.context.state.leased:
            self.context.state.leased = leased
            self.retry(now)

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Replace the named networks; waiting requests notice that at the next tick."""
        self.context.subnets = NamedSubnets(networks)
        self.shares.follow_networks()

    def take_share(self, subnet: Cidr, now: float) -> None:
        """Start requesting a fair part of ``subnet``, which must lie in an isolated network."""
        self.shares.add(subnet.range)
        self.context.establish(now)
        self.retry(now)

    def set_duplicate_name(self, now: float, *, exists: bool) -> None:
        """Record whether another host has the same name as this node.

        Such a host believes that it owns the same space, so no new addresses are allocated
        meanwhile.
        """
        if exists != self.context.hold_down.has_duplicate_name:
            self.context.hold_down.set_duplicate_name(exists=exists)
            self.retry(now)

    def peers_gone(self, names: Iterable[PeerName], now: float) -> None:
        """Forget the nicknames of peers that left the topology, unless these peers own space."""
        self._now = now
        self.context.peers.forget(names, self.context.state.ring.peers())
        self._gossip_changed()

    def send_failed(self, peer: PeerName, now: float) -> None:
        """Handle a SendUnicast that could not be delivered: try another peer, or retry later."""
        self.donations.send_failed(int(peer), now)
        self.lifecycle.peer_responded(int(peer), now)

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a unicast. Raises RemoteProtocolError."""
        kind = data[0] if data else -1
        self.donations.note_message_from(int(source))
        if kind == wire.RING_UPDATE:
            try:
                self._retry_if(self.peer_states.on_state(data[1:], source, now), now)
            finally:
                self.lifecycle.peer_responded(int(source), now)
        elif kind == wire.SPACE_REQUEST:
            self.donations.on_request(int(source), wire.decode_range(data[1:]), now)
        elif kind == wire.SPACE_DENIED:
            where = wire.decode_range(data[1:])
            # A first denial may only mean that this node's ring is out of date.
            is_repeated = self.donations.denied.get(where.start) == int(source)
            if self.donations.on_denied(int(source), where, now):
                for claim in self._claims_of(where.start):
                    reason = claim.used_by(self.queue, int(source))
                    self.queue.fail(claim, ClaimConflictError(reason))
                if is_repeated:
                    self.outside.on_denied(where.start, int(source))
            self.queue.retry(now)
            self.shares.reconcile(now)
        else:
            # Ignore the message, since a later protocol may add kinds. Weave Net crashes or hangs.
            self.counters["unicasts of unknown kind" if data else "empty unicasts"] += 1

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a broadcast that started at ``source``; ``Broadcast(source)`` relays it later.

        Raises:
            RemoteProtocolError: the broadcast is malformed, or contradicts what this node owns.
        """
        self._retry_if(self.peer_states.on_state(data, source, now), now)
        self._out.relay(source)

    def on_gossip(self, data: bytes, now: float) -> None:
        """Handle a neighbour's state. Raises RemoteProtocolError as for a broadcast."""
        self._retry_if(self.peer_states.on_state(data, None, now), now)

    def on_delta(self, source: PeerName, data: bytes, now: float, *, is_unicast: bool) -> None:
        """Handle ring entries (a *delta*) or a ring digest that ``source`` sent or broadcast."""
        self.donations.note_message_from(int(source))
        if len(data) == DIGEST_LEN and data == self.encode_digest():
            return
        self._retry_if(self.peer_states.on_delta(data, source, now, is_unicast=is_unicast), now)

    def encode_state(self) -> bytes:
        """Return our state as a gossip payload, as of the last commit; the result is cached."""
        if self._encoded is None:
            self._encoded = wire.encode_state(self._gossip_state())
        return self._encoded

    def has_state(self) -> bool:
        """Return whether :meth:`encode_state` contains a ring or the votes of an election."""
        context = self.context
        return bool(context.state.shown.entries or context.election.paxos.known)

    def encode_digest(self) -> bytes:
        """Return the digest of the ring in :meth:`encode_state`; the result is cached."""
        if self._digest is None:
            state = self.context.state
            self._digest = encode_digest(state.universe, state.shown.seeds, state.shown.entries)
        return self._digest

    # --- time ------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """Return the latest time for the next call of :meth:`timeout`; None if nothing waits."""
        moments = [
            self.queue.next_deadline(),
            self.lifecycle.next_expiry(),
            self.lifecycle.next_deadline(),
            self.outside.next_deadline(),
            self.peer_states.refusals.next_deadline(),
            self.context.hold_down.next_deadline(),
            self._store_at,
        ]
        if not self.context.stopped:
            moments.append(self.context.election.next_at)
            moments.append(self._now if self.shares.is_due else self.donations.next_deadline())
            if self.queue or self.context.state.to_claim() or self.shares.needs_ticks:
                moments.append(self._tick_at)
        return min((moment for moment in moments if moment is not None), default=None)

    def timeout(self, now: float) -> None:
        """Do everything that is due."""
        self._now = now
        self.queue.expire(now, self._is_exhausted)
        self.lifecycle.free_expired(now)
        self.lifecycle.expire(now)
        self.outside.timeout(now)
        self.peer_states.refusals.expire(now)
        self._end_hold_down(now)
        if self.context.stopped:
            return
        if not self.context.state.ring and self.context.election.due(now):
            self._gossip_changed()
            self._out.broadcast()
            self._retry_if(self.context.seed_if_decided(now), now)
        is_due = self.donations.find_silent(now) or self.shares.is_due
        if now >= self._tick_at:
            self._tick_at, is_due = now + TICK_S, True
            self.donations.expire(now)
            self.shares.tick()
        self._retry_if(is_due, now)

    def _end_hold_down(self, now: float) -> None:
        """Release ranges whose :mod:`.hold_down` is over; serve peers first, then this host."""
        requests = self.context.hold_down.expire(now)
        if requests is None:
            return
        for source, where in requests:
            if self.context.peers.stays(source):
                self.donations.on_request(source, where, now)
        self.retry(now)

    # --- outputs ---------------------------------------------------------------------------------

    def take_change(self) -> IpamChange | None:
        """Return the change that all inputs since the last call have to make durable, or None.

        If a change is returned, :meth:`committed` or :meth:`rollback` must be called before the
        next call. If the result is None, the events of these inputs are published at once.

        Raises:
            LocalProtocolError: a commit is still in progress.
        """
        if self._out.is_sealed:
            raise LocalProtocolError("a commit is still in progress")
        self.outside.poll(self._now)
        state, change = self.context.state, None
        # After a failed commit, retry only at `_store_at` or together with new changes. Otherwise
        # requests that change nothing would fail too, because of the earlier unstored state.
        if self._store_at is None or self._now >= self._store_at or state.has_new_changes:
            change, self._store_at = state.seal(), None
        self._out.seal()
        if change is None:
            self._out.publish()
        return change

    def committed(self) -> None:
        """Publish the events of the last change, which is durable now."""
        if self.context.state.commit():
            self._gossip_changed()
        self._out.publish()

    def rollback(self, reason: str) -> None:
        """Undo the last change, which could not be stored, and everything that came after it.

        A request that had succeeded now fails with a NotStoredError that quotes ``reason``, unless
        its result is valid without the change. Pending requests stay pending.
        """
        context = self.context
        had_ring = bool(context.state.ring)
        if context.state.rollback():
            self._gossip_changed()
        self._store_at = self._now + TICK_S
        self.donations.drop_requests()
        self.outside.rolled_back(self._now)
        if had_ring and not context.state.ring:
            context.election.undone(self._now)
        self._out.rollback(reason)

    def take_events(self) -> list[Event]:
        """Return and remove the published events, oldest first."""
        return self._out.take()

    # --- inspection ------------------------------------------------------------------------------

    def status(self) -> IpamStatus:
        """Return the records that status and report show."""
        refusals = self.peer_states.refusals.texts()
        return make_status(self.context, self.queue, self.duplicates.conflicts(), refusals)

    # --- internals -------------------------------------------------------------------------------

    def _claims_of(self, addr: int) -> list[Claim]:
        return [claim for claim in self.queue.of(Claim) if claim.cidr.addr == addr]

    def _is_exhausted(self, request: WaitingRequest[Any]) -> bool:
        return explain(self.context, request)[1] is WaitReason.EXHAUSTED

    def _lists_changed(self) -> None:
        self.context.hold_down.withhold()

    def _gossip_changed(self) -> None:
        self._encoded = self._digest = None

    def _state_event(self, peer: PeerName | None, ranges: list[Range] | None) -> Event:
        state, delta = self.context.state, b""
        if ranges is not None and (peer is None or self._reads_deltas(peer)):
            shown = Ring(state.universe, state.peer, state.shown.entries, state.shown.seeds)
            delta = Delta.of(shown, ranges).encode()
        if peer is None:
            return Broadcast(None, delta)
        return SendUnicast(peer, delta or wire.encode_ring_update(self.encode_state()))

    def _gossip_state(self) -> GossipState:
        context = self.context
        shown = context.state.shown
        ring = paxos = None
        if shown.entries:
            ring = RingState(context.state.universe, context.state.peer, shown.entries, shown.seeds)
        elif context.election.elector:
            paxos = context.election.paxos.known
        wall = self.options.unix_now + int(self._now - self._started)
        return GossipState(wall, context.peers.nicknames(), paxos, ring)

    def _retry_if(self, changed: bool, now: float) -> None:
        """Retry the waiting requests if the ring has changed."""
        self._now = now
        if changed:
            self.retry(now)
