"""Allocator is the sans-IO core of one node's address allocation; IpamService drives it.

Its inputs are requests, messages of other peers, the topology and the time. Its outputs are events
(:mod:`weftnet.ipam.events`), changes to make durable (:mod:`weftnet.ipam.store`) and the next
deadline. :mod:`weftnet.ipam` explains the terms *ring*, *piece*, *ident* and *donation*.

The caller gives each request a number, which may be any int that is not in use, and gets exactly
one result event with that number. ``now`` and a request's ``deadline`` are monotonic times in
seconds. If the deadline passes, the result is a NoAddressError that says what the request was
waiting for.

Ref: docs/protocol/addresses.md#address-allocation.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Final

from weftnet.base.errors import LocalProtocolError
from weftnet.base.names import PeerName
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.allocation_table import cidr_of
from weftnet.ipam.allocator.context import AddressState, Context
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
from weftnet.ipam.allocator.requests import AddressRequest, Requests
from weftnet.ipam.allocator.reservations import Reservations
from weftnet.ipam.allocator.shares import Shares
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.allocator.subnets import NamedSubnets
from weftnet.ipam.allocator.waiting import list_waiting
from weftnet.ipam.events import Broadcast, Event, SendUnicast
from weftnet.ipam.options import AllocatorOptions, KnownPeer, Mode
from weftnet.ipam.report import make_status, state_of
from weftnet.ipam.ring.delta import DIGEST_LEN, Delta, encode_digest
from weftnet.ipam.ring.ring import Ring, ring_name
from weftnet.ipam.status import AllocatorState, IpamStatus, Waiting, WaitReason
from weftnet.ipam.store import Allocation, IpamChange, RingEntry, StoredIpam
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
        self.peers = peers = PeerRegistry(
            int(options.name), options.nick, options.uid, lookups.listed_nick
        )
        universe = options.universe.range
        self._out = EventBuffer(self._state_event)
        self._reads_deltas = lookups.reads_deltas
        state = LocalState(
            options.name, universe, options.reuse_delay_s, has_cooldown=options.in_cluster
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
        self._context = Context(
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
        self._donations = Donations(self._context, self.counters)
        self.shares = Shares(self._context, self._donations)
        self._peer_states = PeerStates(self._context, self._donations, self.shares, self.counters)
        self._requests = Requests(self._context, self._donations, lookups.container_at)
        self._lifecycle = Lifecycle(self._context, self._requests, self._donations)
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
        state = self._context.state
        notices = [state.load(stored), *map(state.adopt, in_use)]
        state.cooldown.begin(stored.cooldown, now)
        self._context.stopped = stored.drained and notices[0] is None
        notices += [
            state.adopt(found) for found in on_bridge if state.allocations.at(found.addr) is None
        ]
        for notice in notices:
            if notice is not None:
                self._out.notice(notice, warning=True)
        self._context.election.had_addresses = bool(state.unconfirmed)
        if self.options.mode is Mode.SEED or state.unconfirmed:
            self._context.establish(now)
        if self.options.stale_s and state.ring.peers() - {state.peer}:
            owned = state.ring.owned_joined(state.peer)
            self._context.hold_down.begin(owned, now + self.options.stale_s, stale=True)
        if not self._context.stopped:
            self._requests.claim_unconfirmed(now)

    @property
    def has_left(self) -> bool:
        """True from :meth:`shutdown` until :meth:`resume`."""
        return self._context.stopped

    def prune(self, running: Collection[str], now: float) -> None:
        """Free the addresses of containers that are not among ``running``; may be called hourly.

        ``running`` must also include the containers whose requests are in progress, or have
        completed since the caller listed the running containers.
        """
        self._lifecycle.prune(running, now)

    # --- requests --------------------------------------------------------------------------------

    def allocate(
        self,
        request: int,
        ident: str,
        subnet: Cidr | None,
        now: float,
        *,
        is_container: bool = False,
        preferred: Iterable[int] = (),
        deadline: float | None = None,
    ) -> None:
        """Allocate an address of ``subnet`` for ``ident``, unless ``ident`` already has one there.

        ``subnet`` None means the default subnet. The ident ``_`` gets a new address each time,
        which is recorded with the address as its ident. The result is a Cidr with the subnet's
        prefix length, OutOfBoundsError, NoAddressError or RequestCancelledError.
        """
        waits = "a free address"
        cidr = subnet or self._requests.default_subnet
        pending = AddressRequest(
            request, ident, cidr, is_container, deadline, waits, tuple(preferred)
        )
        self._requests.allocate(pending, now)

    def claim(
        self,
        request: int,
        ident: str,
        cidr: Cidr,
        now: float,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        deadline: float | None = None,
    ) -> None:
        """Claim a specific address for ``ident``.

        An address outside the range is recorded on this host only. With ``no_error_on_unknown`` the
        address is recorded even if its owner is unknown, unreachable or does not respond. The
        address is then requested from the owner later, and the owner may still deny it. The result
        is None, ClaimConflictError, NoAddressError or RequestCancelledError.
        """
        self._now = now
        pending = AddressRequest(request, ident, cidr, is_container, deadline, "the address")
        self._requests.claim(pending, now, wait_for_owner=not no_error_on_unknown)

    def prime(self, request: int, now: float, *, deadline: float | None = None) -> None:
        """Respond with None once there is a ring; start the election if necessary."""
        self._requests.prime(AddressRequest(request, "", None, False, deadline, "the ring"), now)

    def seed_ring(self, now: float) -> None:
        """Initialise the ring with this node as the owner of the whole range, if there is none.

        This is for clusters in which something other than the election decides which node seeds the
        ring.
        """
        self._now = now
        if self._context.seed_alone(now):
            self._retry(now)

    @property
    def has_ring(self) -> bool:
        """True once the ring is initialised."""
        return bool(self._context.state.ring)

    @property
    def ring_name(self) -> str:
        """The name of the ring; "" without one."""
        return ring_name(self._context.state.ring.seeds)

    def prescribe_ring(self, name: str) -> None:
        """Name the ring that this node adopts if its own ring was seeded separately from that one.

        If ``name`` is "", two nodes with different rings decide by themselves which ring survives.
        """
        self._peer_states.separate_rings.prescribed = name

    def lookup(self, request: int, ident: str, subnet: Cidr | None, now: float) -> None:
        """Respond with the Cidrs of ``ident`` inside ``subnet`` (None: the default subnet)."""
        self._now = now
        self._requests.lookup(request, ident, subnet)

    def free(self, request: int, ident: str, addr: int, now: float) -> None:
        """Free one address; respond with None or NotHeldError."""
        self._now = now
        self._requests.free(request, ident, addr, now)
        self.shares.return_unused()

    def reassign(self, request: int, ident: str, addr: int, to: str, now: float) -> None:
        """Reassign an address from ``ident`` to ``to``; respond with None or NotHeldError."""
        self._now = now
        self._requests.reassign(request, ident, addr, to)

    def delete(self, request: int, ident: str, now: float) -> None:
        """Free all addresses of an ident; respond with None or NotHeldError."""
        self._now = now
        self._requests.delete(request, ident, now)
        self.shares.return_unused()

    def cancel(self, request: int, now: float) -> None:
        """Cancel a request whose caller has left; it fails with RequestCancelledError.

        If the request's result is not published yet, the address recorded for it is freed. Unknown
        and finished requests are ignored.
        """
        self._now = now
        if not self._lifecycle.cancel(request):
            self._requests.cancel(request, now)

    def take_over(
        self,
        request: int,
        peer: str,
        now: float,
        *,
        force: bool = False,
        forwarding: Container[int] = (),
    ) -> None:
        """Take over a dead peer's ranges (``rmpeer``); respond with the number of addresses gained.

        ``peer`` is a name or nickname. The result is 0 if no such peer owns addresses. Reachable
        peers are first queried for their rings, which takes a few seconds if one does not respond.

        The result is TakeOverRefusedError if several peers have the nickname. Unless ``force`` is
        set, that is also the result if the peer is reachable or is in ``forwarding``. The peers in
        ``forwarding`` still forward frames although their control is down.
        """
        self._lifecycle.take_over(request, peer, now, force=force, forwarding=forwarding)

    def shutdown(self, request: int, now: float, *, persistent: bool = False) -> None:
        """Hand our ranges to another peer, then respond with None; cancel all other requests.

        With ``persistent`` the node stays in this state across restarts, until :meth:`resume`.
        """
        self._lifecycle.shutdown(request, now, persistent=persistent)

    def resume(self, request: int, now: float) -> None:
        """Allocate again after :meth:`shutdown`."""
        self._lifecycle.resume(request)
        self.shares.renew()
        self._retry(now)

    # --- the host's own addresses in isolated networks -------------------------------------------

    @property
    def contested(self) -> Collection[int]:
        """The host's own addresses in isolated networks that containers have asked for.

        For each address, the caller must either free it or call :meth:`keep`.
        """
        return self._context.contested.keys()

    def contest(self, addr: int) -> None:
        """Mark a host address as contested, so that the host's next allocation gets a new one."""
        self._context.contest(addr)

    def keep(self, addr: int, reason: str, now: float) -> None:
        """Let the host keep a contested address, and refuse the claims that wait for it."""
        self._requests.keep(addr, reason, now)

    # --- containers ------------------------------------------------------------------------------

    def container_started(self, ident: str, now: float) -> None:
        """Keep the addresses of a container that runs, or runs again."""
        self._now = now
        self._lifecycle.started(ident)

    def container_died(self, ident: str, now: float) -> None:
        """Cancel a container's requests, and free its addresses unless it starts again soon."""
        self._lifecycle.died(ident, now)

    # --- the mesh --------------------------------------------------------------------------------

    def set_topology(self, peers: Iterable[KnownPeer], now: float) -> None:
        """Update the list of all reachable peers, which may include this node."""
        if self._context.peers.set_topology(peers, self._context.state.ring.peers()):
            self.outside.peer_joined(now)
            self._context.election.peer_joined(now)
            self.shares.peer_joined()
        self._donations.topology_changed()
        self._gossip_changed()
        self._lifecycle.topology_changed(now)
        if not self._context.state.ring:
            self._context.election.targets_changed(now)
            if self._context.election.topology_changed():
                self._out.broadcast()
            self._retry_if(self._context.seed_if_decided(now), now)
        self._retry(now)

    def set_targets(self, count: int, now: float) -> None:
        """Set the number of configured peers, excluding this node."""
        self._context.peers.targets = count
        self._context.election.targets_changed(now)

    def set_reserved(self, ranges: Iterable[Range], *, exclusive: bool = False) -> None:
        """Replace the :class:`Reservations`; waiting requests notice that at the next tick."""
        self._context.reservations = Reservations(ranges, exclusive=exclusive)

    def set_leased(self, leased: Mapping[int, bool], now: float) -> None:
        """Set the addresses that Kubernetes Leases grant to this node.

        A claim of such an address succeeds without the consent of its owner in the ring. If the
        address maps to True, it is still requested from its owner afterwards, so that peers that do
        not read Leases learn that the address is taken.
        """
        if leased != self._context.state.leased:
            self._context.state.leased = leased
            self._retry(now)

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Replace the named networks; waiting requests notice that at the next tick."""
        self._context.subnets = NamedSubnets(networks)
        self.shares.follow_networks()

    def network_around(self, subnet: Cidr) -> NamedNetwork | None:
        """Return the isolated network that contains a subnet."""
        return self._context.subnets.around(subnet.range)

    def take_share(self, subnet: Cidr, now: float) -> None:
        """Start requesting a fair part of ``subnet``, which must lie in an isolated network."""
        self.shares.add(subnet.range)
        self._context.establish(now)
        self._retry(now)

    def set_duplicate_name(self, now: float, *, exists: bool) -> None:
        """Record whether another host has the same name as this node.

        Such a host believes that it owns the same space, so no new addresses are allocated
        meanwhile.
        """
        if exists != self._context.hold_down.has_duplicate_name:
            self._context.hold_down.set_duplicate_name(exists=exists)
            self._retry(now)

    def peers_gone(self, names: Iterable[PeerName], now: float) -> None:
        """Forget the nicknames of peers that left the topology, unless these peers own space."""
        self._now = now
        self._context.peers.forget(names, self._context.state.ring.peers())
        self._gossip_changed()

    def send_failed(self, peer: PeerName, now: float) -> None:
        """Handle a SendUnicast that could not be delivered: try another peer, or retry later."""
        self._donations.send_failed(int(peer), now)
        self._lifecycle.peer_responded(int(peer), now)

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a unicast. Raises RemoteProtocolError."""
        kind = data[0] if data else -1
        self._donations.note_message_from(int(source))
        if kind == wire.RING_UPDATE:
            try:
                self._retry_if(self._peer_states.on_state(data[1:], source, now), now)
            finally:
                self._lifecycle.peer_responded(int(source), now)
        elif kind == wire.SPACE_REQUEST:
            self._donations.on_request(int(source), wire.decode_range(data[1:]), now)
        elif kind == wire.SPACE_DENIED:
            where = wire.decode_range(data[1:])
            # A first denial may only mean that this node's ring is out of date.
            is_repeated = self._donations.denied.get(where.start) == int(source)
            if self._donations.on_denied(int(source), where, now):
                self._requests.denied(where.start, int(source))
                if is_repeated:
                    self.outside.on_denied(where.start, int(source))
            self._requests.retry_waiting(now)
            self.shares.reconcile(now)
        else:
            # Ignore the message, since a later protocol may add kinds. Weave Net crashes or hangs.
            self.counters["unicasts of unknown kind" if data else "empty unicasts"] += 1

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a broadcast that started at ``source``; ``Broadcast(source)`` relays it later.

        Raises:
            RemoteProtocolError: the broadcast is malformed, or contradicts what this node owns.
        """
        self._retry_if(self._peer_states.on_state(data, source, now), now)
        self._out.relay(source)

    def on_gossip(self, data: bytes, now: float) -> None:
        """Handle a neighbour's state. Raises RemoteProtocolError as for a broadcast."""
        self._retry_if(self._peer_states.on_state(data, None, now), now)

    def on_delta(self, source: PeerName, data: bytes, now: float, *, is_unicast: bool) -> None:
        """Handle ring entries (a *delta*) or a ring digest that ``source`` sent or broadcast."""
        self._donations.note_message_from(int(source))
        if len(data) == DIGEST_LEN and data == self.encode_digest():
            return
        self._retry_if(self._peer_states.on_delta(data, source, now, is_unicast=is_unicast), now)

    def encode_state(self) -> bytes:
        """Return our state as a gossip payload, as of the last commit; the result is cached."""
        if self._encoded is None:
            self._encoded = wire.encode_state(self._gossip_state())
        return self._encoded

    def has_state(self) -> bool:
        """Return whether :meth:`encode_state` contains a ring or the votes of an election."""
        context = self._context
        return bool(context.state.shown.entries or context.election.paxos.known)

    def encode_digest(self) -> bytes:
        """Return the digest of the ring in :meth:`encode_state`; the result is cached."""
        if self._digest is None:
            state = self._context.state
            self._digest = encode_digest(state.universe, state.shown.seeds, state.shown.entries)
        return self._digest

    # --- time ------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """Return the latest time for the next call of :meth:`timeout`; None if nothing waits."""
        moments = [
            self._requests.next_deadline(),
            self._lifecycle.next_expiry(),
            self._lifecycle.next_deadline(),
            self.outside.next_deadline(),
            self._peer_states.refusals.next_deadline(),
            self._context.hold_down.next_deadline(),
            self._store_at,
        ]
        if not self._context.stopped:
            moments.append(self._context.election.next_at)
            moments.append(self._now if self.shares.is_due else self._donations.next_deadline())
            if self._requests.waiting or self._context.state.to_claim() or self.shares.needs_ticks:
                moments.append(self._tick_at)
        return min((moment for moment in moments if moment is not None), default=None)

    def timeout(self, now: float) -> None:
        """Do everything that is due."""
        self._now = now
        self._requests.expire(now, self._is_exhausted)
        self._lifecycle.free_expired(now)
        self._lifecycle.expire(now)
        self.outside.timeout(now)
        self._peer_states.refusals.expire(now)
        self._end_hold_down(now)
        if self._context.stopped:
            return
        if not self._context.state.ring and self._context.election.due(now):
            self._gossip_changed()
            self._out.broadcast()
            self._retry_if(self._context.seed_if_decided(now), now)
        is_due = self._donations.find_silent(now) or self.shares.is_due
        if now >= self._tick_at:
            self._tick_at, is_due = now + TICK_S, True
            self._donations.expire(now)
            self.shares.tick()
        self._retry_if(is_due, now)

    def _end_hold_down(self, now: float) -> None:
        """Release ranges whose :mod:`.hold_down` is over; serve peers first, then this host."""
        requests = self._context.hold_down.expire(now)
        if requests is None:
            return
        for source, where in requests:
            if self._context.peers.stays(source):
                self._donations.on_request(source, where, now)
        self._retry(now)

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
        state, change = self._context.state, None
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
        if self._context.state.commit():
            self._gossip_changed()
        self._out.publish()

    def rollback(self, reason: str) -> None:
        """Undo the last change, which could not be stored, and everything that came after it.

        A request that had succeeded now fails with a NotStoredError that quotes ``reason``, unless
        its result is valid without the change. Pending requests stay pending.
        """
        context = self._context
        had_ring = bool(context.state.ring)
        if context.state.rollback():
            self._gossip_changed()
        self._store_at = self._now + TICK_S
        self._donations.drop_requests()
        self.outside.rolled_back(self._now)
        if had_ring and not context.state.ring:
            context.election.undone(self._now)
        self._out.rollback(reason)

    def take_events(self) -> list[Event]:
        """Return and remove the published events, oldest first."""
        return self._out.take()

    # --- inspection ------------------------------------------------------------------------------

    def state(self) -> AllocatorState:
        """Return whether addresses can be allocated, or what they wait for."""
        return state_of(self._context, self._requests)

    def status(self) -> IpamStatus:
        """Return the records that status and report show."""
        refusals = self._peer_states.refusals.texts()
        return make_status(self._context, self._requests, self.duplicates.conflicts(), refusals)

    def held(self, ident: str) -> tuple[Cidr, ...]:
        """List all addresses that an ident holds, inside the range or not, oldest first."""
        return tuple(map(cidr_of, self._context.state.allocations.of(ident)))

    def addresses(self) -> set[int]:
        """Return the addresses of all idents, inside the range or not."""
        return self._context.state.allocations.addresses()

    def holder(self, addr: int) -> str | None:
        """Return the ident that has an address on this host."""
        held = self._context.state.allocations.at(addr)
        return None if held is None else held.ident

    def refused(self, ident: str) -> list[Cidr]:
        """List the addresses that an ident holds although their owner has denied the claim."""
        ring, denied = self._context.state.ring, self._donations.denied
        unconfirmed = [
            cidr for cidr in self.held(ident) if cidr.addr in self._context.state.unconfirmed
        ]
        return [
            cidr for cidr in unconfirmed if ring and denied.get(cidr.addr) == ring.owner(cidr.addr)
        ]

    @property
    def durable_ring(self) -> tuple[RingEntry, ...]:
        """The ring's entries as peers see them; our own are those of the last commit."""
        return self._context.state.shown.entries

    def owns(self, addr: int) -> bool:
        """Return whether this node owns an address in the ring, allocated or free."""
        return self._context.state.is_mine(addr)

    def address_state(self, addr: int, now: float) -> AddressState:
        """Return what this node knows about an address in the range; the ring must not be empty."""
        return self._context.address_state(addr, now)

    def waiting(self, request: int | None = None) -> tuple[Waiting, ...]:
        """List what requests wait for: all waiting requests, or only ``request`` if it waits."""
        return list_waiting(self._context, self._requests, request)

    def _is_exhausted(self, request: int) -> bool:
        return any(each.reason is WaitReason.EXHAUSTED for each in self.waiting(request))

    def owned(self) -> Iterator[tuple[str, tuple[Cidr, ...]]]:
        """Iterate over all allocations by ident (``GET /ip``), the oldest first."""
        for ident, held in self._context.state.allocations.by_ident():
            yield ident, tuple(map(cidr_of, held))

    # --- internals -------------------------------------------------------------------------------

    def _lists_changed(self) -> None:
        self._context.hold_down.withhold()

    def _gossip_changed(self) -> None:
        self._encoded = self._digest = None

    def _state_event(self, peer: PeerName | None, ranges: list[Range] | None) -> Event:
        state, delta = self._context.state, b""
        if ranges is not None and (peer is None or self._reads_deltas(peer)):
            shown = Ring(state.universe, state.peer, state.shown.entries, state.shown.seeds)
            delta = Delta.of(shown, ranges).encode()
        if peer is None:
            return Broadcast(None, delta)
        return SendUnicast(peer, delta or wire.encode_ring_update(self.encode_state()))

    def _gossip_state(self) -> GossipState:
        context = self._context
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
            self._retry(now)

    def _retry(self, now: float) -> None:
        """Retry all waiting requests."""
        self._now = now
        if self._context.stopped:
            self._lifecycle.hand_on(now)
            return
        if not self._context.state.ring and self._requests.waiting:
            self._context.establish(now)
        self._requests.claim_unconfirmed(now)
        self._requests.retry_waiting(now)
        self.shares.reconcile(now)
