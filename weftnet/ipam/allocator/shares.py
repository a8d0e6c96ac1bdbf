"""This node's shares of the subnets of its networks, requested before any container needs one.

Source of truth: docs/protocol/addresses.md#named-networks.
"""

from __future__ import annotations

from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.subnets import subnet_of

#: A share is fair if no peer has this many times as much. Each donation may cost two tokens.
_FACTOR: Final = 4
_REQUESTS_MAX: Final = 4


class Shares:
    """The ranges of which this node still wants a share."""

    def __init__(self, context: Context, donations: Donations) -> None:
        self._context = context
        self._donations = donations
        #: The number of requests that were sent for each.
        self.wanted: dict[Range, int] = {}
        #: The subnets of this host's networks, with the pools that were given since the start.
        self._pools: dict[Range, set[Range]] = {}

    def add(self, pool: Range) -> None:
        """Want a share of a pool, which is or lies in the subnet of an isolated network."""
        if (network := self._context.subnets.around(pool)) is not None:
            self._pools.setdefault(subnet_of(network).range, set()).add(pool)
            self.wanted.setdefault(pool, 0)

    def follow_networks(self) -> None:
        """Update the list of this host's networks."""
        own = self._context.subnets.of_host(self._context.options.name)
        self._pools = {subnet: self._pools.get(subnet, set()) for subnet in own}

    def renew(self) -> None:
        """Want a share again in each network of this host in which it has no free address."""
        for subnet, pools in self._pools.items():
            for pool in pools or (subnet,):
                if not self._context.usable_in(pool):
                    self.wanted[pool] = 0

    def request(self, now: float) -> None:
        """Request what is missing; forget shares that are fair, or whose network is gone."""
        context = self._context
        for where, sent in list(self.wanted.items()):
            if context.stopped or (network := context.subnets.around(where)) is None:
                del self.wanted[where]
            elif context.state.ring and not self._donations.in_flight(where, now):
                limit = max(context.usable_in(where) * _FACTOR, 1)
                free = context.free_of_peers(where)
                rich = {peer for peer, count in free.items() if count > limit}
                if sent == 1:
                    # The first request overtakes the record of a new network, so its donor keeps
                    # half. Fixed addresses there would depend on a host without the network.
                    others = free.keys() - set(map(int, network.hosts))
                    rich.update(filter(context.peers.reachable, others))
                if not rich or sent == _REQUESTS_MAX:
                    del self.wanted[where]
                elif self._donations.request_part(where, now, among=rich):
                    self.wanted[where] += 1

    def is_expected(self, where: Range, now: float) -> bool:
        """Return whether a share may arrive soon: from a peer, or with the first ring."""
        is_requested = not self._context.state.ring or self._donations.in_flight(where, now)
        return where in self.wanted and is_requested
