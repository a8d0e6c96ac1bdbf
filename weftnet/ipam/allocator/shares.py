"""This node's shares of its networks' subnets: requested before any container needs one, and
returned with the network.

Source of truth: docs/protocol/addresses.md#named-networks.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.subnets import subnet_of
from weftnet.ipam.options import Mode

#: A share is fair if no peer has this many times as much. Each donation may cost two tokens.
_FACTOR: Final = 4
_REQUESTS_MAX: Final = 4
#: A peer with fewer free addresses of the default subnet is not asked ahead of need.
_SPARE_MIN: Final = 64
_LEFT_MAX: Final = 1024


class Shares:
    """The ranges of which this node still wants a share, and those in which it wants none."""

    def __init__(self, context: Context, donations: Donations) -> None:
        self._context = context
        self._donations = donations
        #: The number of requests that were sent for each.
        self.wanted: dict[Range, int] = {}
        #: True if :meth:`reconcile` has work that no other event will start.
        self.is_due = False
        #: The subnets of this host's networks, with the pools that were given since the start.
        self._pools: dict[Range, set[Range]] = {}
        #: The number of addresses in each of these that no host of the network owns.
        self._foreign: dict[Range, int] = {}
        #: The subnets whose foreign addresses are requested at the next tick.
        self._incomplete: set[Range] = set()
        #: The subnets of this host's former networks, the oldest first.
        self._left: dict[Range, None] = {}
        self._wants_default = False

    @property
    def needs_ticks(self) -> bool:
        """True while a request is to be sent or repeated."""
        return bool(self.wanted or self._incomplete)

    def add(self, pool: Range) -> None:
        """Want a share of a pool, which is or lies in the subnet of an isolated network."""
        if (network := self._context.subnets.around(pool)) is not None:
            self._pools.setdefault(subnet_of(network).range, set()).add(pool)
            self.wanted.setdefault(pool, 0)

    def add_default(self) -> None:
        """Want a part of the default subnet, once there is a ring. An observer takes none."""
        self._wants_default = self.is_due = self._context.options.mode is not Mode.OBSERVER

    def follow_networks(self) -> None:
        """Update the list of this host's networks."""
        own = self._context.subnets.of_host(self._context.options.name)
        for subnet in self._pools.keys() - own.keys():
            self._left[subnet] = None
            self.is_due = True
        self._left = {one: None for one in list(self._left)[-_LEFT_MAX:] if one not in own}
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
        """Want the foreign addresses, such as those that a node of an earlier release has kept.

        Not at once, since the share of a host that joins arrives before its record.
        """
        for subnet in filter(self._foreign.get, self._incomplete):
            self.wanted.setdefault(subnet, 1)
        self._incomplete.clear()

    def renew(self) -> None:
        """Want a share again in each network of this host in which it has no free address."""
        for subnet, pools in self._pools.items():
            for pool in pools or (subnet,):
                if not self._context.usable_in(pool):
                    self.wanted[pool] = 0

    def reconcile(self, now: float) -> None:
        """Request what is missing, and return the shares of former networks."""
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
                    # The first request overtakes the record of a new network, so its donor keeps
                    # half. Addresses there would depend on a host without the network.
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
        """Give away what this node owns of its former networks, once it uses no address there."""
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
        """Return a host that still has the network, or else the owner of the range around it."""
        context, ring = self._context, self._context.state.ring
        if (network := context.subnets.around(subnet)) is not None:
            hosts = sorted(map(int, network.hosts))
            return (
                ring.peer if ring.peer in hosts else next(filter(context.peers.stays, hosts), None)
            )
        inside = ring.touching(subnet)
        around = []
        for side in (reversed(range(inside.start + 1)), range(inside.stop - 1, len(ring.entries))):
            large = (one for one in side if max(p.size for p in ring.pieces(one)) > subnet.size)
            around += [ring.entries[one].peer for one in islice(large, 1)]
        return ring.peer if ring.peer in around or not around else around[0]

    def is_expected(self, where: Range, now: float) -> bool:
        """Return whether a share may arrive soon: from a peer, or with the first ring."""
        if where not in self.wanted:
            return False
        return not self._context.state.ring or self._donations.expects(where, now)
