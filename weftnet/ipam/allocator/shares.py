"""This module obtains a share of each isolated network's subnet for this node, and gives it back.

A *share* is the part of the subnet that this node owns in the ring. The node requests it before any
container needs an address, so that containers can start while other hosts are down. When the
network is removed from this host, the node gives the share away.

A *pool* is the subnet, or the part of it from which addresses are allocated. Addresses of the
subnet are *foreign* here if their owner in the ring is not a host of the network.

Ref: docs/protocol/addresses.md#named-networks.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.subnets import subnet_of
from weftnet.ipam.options import Mode

#: The node requests more only from a peer that has over this many times as many free addresses. The
#: factor is generous, because each donation may add two entries to the ring.
_FACTOR: Final = 4
_REQUESTS_MAX: Final = 4
#: A part of the default subnet is requested in advance only from a peer that has at least this
#: number of free addresses there.
_SPARE_MIN: Final = 64
_LEFT_MAX: Final = 1024


class Shares:
    """The pools in which this node still wants a share, and the subnets whose share it gives up."""

    def __init__(self, context: Context, donations: Donations) -> None:
        self._context = context
        self._donations = donations
        #: Maps each pool in which a share is wanted to the number of requests sent for it.
        self.wanted: dict[Range, int] = {}
        #: True if :meth:`reconcile` has work that no other event will start.
        self.is_due = False
        #: Maps the subnet of each network of this host to the pools that :meth:`add` has received.
        self._pools: dict[Range, set[Range]] = {}
        #: Maps the subnet of each network of this host to its number of foreign addresses.
        self._foreign: dict[Range, int] = {}
        #: The subnets whose foreign addresses are requested at the allocator's next periodic tick.
        self._incomplete: set[Range] = set()
        #: The subnets of this host's former networks, the oldest first.
        self._left: dict[Range, None] = {}
        self._wants_default = False

    @property
    def needs_ticks(self) -> bool:
        """True while a request is to be sent or repeated."""
        return bool(self.wanted or self._incomplete)

    def add(self, pool: Range) -> None:
        """Schedule the request of a share of ``pool``, which must lie in an isolated network."""
        if (network := self._context.subnets.around(pool)) is not None:
            self._pools.setdefault(subnet_of(network).range, set()).add(pool)
            self.wanted.setdefault(pool, 0)

    def add_default(self) -> None:
        """Schedule the request of a part of the default subnet, unless this node is an observer."""
        self._wants_default = self.is_due = self._context.options.mode is not Mode.OBSERVER

    def follow_networks(self) -> None:
        """Update the list of this host's networks."""
        own = self._context.subnets.of_host(self._context.options.name)
        for subnet in self._pools.keys() - own.keys():
            self._left[subnet] = None
            self.is_due = True
        self._left = {former: None for former in list(self._left)[-_LEFT_MAX:] if former not in own}
        self._pools = {subnet: self._pools.get(subnet, set()) for subnet in own}
        before, self._foreign = self._foreign, {}
        for subnet, network in own.items():
            self._foreign[subnet] = sum(int(b) - int(a) + 1 for a, b in network.foreign_ranges)
            if self._foreign[subnet] > before.get(subnet, 0):
                self._incomplete.add(subnet)

    def peer_joined(self) -> None:
        """Handle a peer that has become reachable, and may own foreign addresses."""
        self._incomplete.update(subnet for subnet, count in self._foreign.items() if count)

    def tick(self) -> None:
        """Schedule requests for foreign addresses, which a peer such as Weave Net may own.

        The requests wait for a tick because of hosts that are just joining the network. Such a host
        gets its share before this node learns that the host has the network. Until then, that share
        looks foreign.
        """
        for subnet in filter(self._foreign.get, self._incomplete):
            self.wanted.setdefault(subnet, 1)
        self._incomplete.clear()

    def renew(self) -> None:
        """Schedule a new request for each pool of this host in which it has no usable address."""
        for subnet, pools in self._pools.items():
            for pool in pools or (subnet,):
                if not self._context.usable_in(pool):
                    self.wanted[pool] = 0

    def reconcile(self, now: float) -> None:
        """Request the shares that are wanted, and give away the shares of former networks."""
        self.is_due = False
        self._request(now)
        if self._context.state.ring and not self._context.stopped:
            self._request_default(now)
            self.return_unused()

    def _request(self, now: float) -> None:
        context = self._context
        for where, sent in list(self.wanted.items()):
            network = context.subnets.around(where)
            if context.stopped or network is None or subnet_of(network).range in self._left:
                del self.wanted[where]
            elif context.state.ring and not self._donations.in_flight(where, now):
                limit = max(context.usable_in(where) * _FACTOR, 1)
                free = context.free_of_peers(where)
                rich = {peer for peer, count in free.items() if count > limit}
                if sent:
                    # Also ask peers that do not have the network. Our first request reached its
                    # donor before the record of the new network did, so the donor kept half of the
                    # subnet. Without this request, the network would depend on a host that is not
                    # part of it.
                    others = free.keys() - set(map(int, network.hosts))
                    rich.update(filter(context.peers.reachable, others))
                if not rich or sent == _REQUESTS_MAX:
                    del self.wanted[where]
                elif self._donations.request_part(where, now, among=rich):
                    self.wanted[where] += 1

    def _request_default(self, now: float) -> None:
        context, options = self._context, self._context.options
        where = (options.default_subnet or options.universe).range
        if self._wants_default and context.usable_in(where):
            self._wants_default = False
        elif self._wants_default:
            free = context.free_of_peers(where)
            rich = {peer for peer, count in free.items() if count >= _SPARE_MIN}
            is_sent = self._donations.in_flight(where, now)
            self._wants_default = not (is_sent or self._donations.request_part(where, now, rich))

    def return_unused(self) -> None:
        """Give away this node's share of each former network in which it uses no more addresses."""
        context, state = self._context, self._context.state
        for subnet in list(self._left) if not context.stopped else ():
            if not state.space.free_in(subnet) or state.space.first_used([subnet]) is not None:
                continue
            if (heir := self._heir(subnet)) == state.peer:
                del self._left[subnet]
            elif heir is not None and context.peers.stays(heir):
                runs = list(state.space.spare_runs(subnet, context.subnets.others_in(subnet)))
                for run in runs:
                    state.grant(run, heir)
                if runs:
                    context.out.broadcast(runs)

    def _heir(self, subnet: Range) -> int | None:
        """Return the peer that gets our share of a former network's subnet, or None for now.

        That peer is a host that still has the network. If the network is gone, it is the owner of
        the range around the subnet.
        """
        context, ring = self._context, self._context.state.ring
        if (network := context.subnets.around(subnet)) is not None:
            hosts = sorted(map(int, network.hosts))
            return (
                ring.peer if ring.peer in hosts else next(filter(context.peers.stays, hosts), None)
            )
        inside = ring.touching(subnet)
        around = []
        for side in (reversed(range(inside.start + 1)), range(inside.stop - 1, len(ring.entries))):
            large = (
                index
                for index in side
                if max(piece.size for piece in ring.pieces(index)) > subnet.size
            )
            around += [ring.entries[index].peer for index in islice(large, 1)]
        return ring.peer if ring.peer in around or not around else around[0]

    def is_expected(self, where: Range, now: float) -> bool:
        """Return whether a share may arrive soon: from a peer, or with the first ring."""
        if where not in self.wanted:
            return False
        return not self._context.state.ring or self._donations.expects(where, now)
