"""Watches the host's routes while a node runs, and warns if they overlap the overlay's addresses.

The watched addresses are the allocation range, the IPv6 prefix, and the custom subnets of the
host's networks, which lie outside these two. :mod:`weftnet.host.overlap` defines what counts as
a conflict.

Ref: docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import Final

import anyio

from weftnet.base.ip import Network
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.contract.networks import NamedNetwork
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.overlap import HostRoute, is_allowed, third_party_routes
from weftnet.host.route_checks import bridge_subnets, diversion
from weftnet.linux.event_socket import watch_rtnetlink
from weftnet.linux.routes import ROUTE_AND_RULE_GROUPS

#: Interval between checks when no netlink event arrives. These checks are needed because the kernel
#: sends no event when it deletes the routes of a link that goes down.
_INTERVAL_S: Final = 60.0
#: After a check, pause for this multiple of the CPU time that the check took. A check can be
#: expensive, since a BGP router has a million routes.
_PAUSE_FACTOR: Final = 100
_WARNINGS_MAX: Final = 3
#: Docker names a bridge after the ID of its network.
_DOCKER_BRIDGE: Final = re.compile("br-([0-9a-f]{12})")


class RangeWatch:
    """Warns of routes that overlap ``ranges``, unless they lie inside a network in ``allowed``."""

    def __init__(self, ranges: Sequence[Network], bridge: str, allowed: Sequence[Network]) -> None:
        self._ranges = ranges
        self._bridge = bridge
        self._allowed = allowed
        self._warnings: list[NodeWarning] = []
        #: Custom subnet → name of the network that has it.
        self._custom: dict[Network, str] = {}
        self._checks = Reconciler("check the host's routes", self._check)

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the named networks that are in use on this host."""
        custom: dict[Network, str] = {
            subnet: each.name
            for each in networks
            for subnet in (each.subnet if each.slot else None, each.subnet6)
            if subnet is not None
        }
        if custom != self._custom:
            self._custom = custom
            self._checks.request()

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings of the last check."""
        return self._warnings

    async def run(self) -> None:
        """Check the routes after each change, until cancelled."""
        name, request = "watch the host's routes", self._checks.request
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._checks.run)
            await watch_rtnetlink(name, ROUTE_AND_RULE_GROUPS, request, interval_s=_INTERVAL_S)

    async def _check(self) -> None:
        await anyio.sleep(_PAUSE_FACTOR * await run_in_thread(self.check))

    def check(self) -> float:
        """Read the routes and update the warnings; return the CPU time that it took. Blocks."""
        begun_s = time.thread_time()
        self._warnings = range_warnings(self._ranges, self._bridge, self._allowed, self._custom)
        return time.thread_time() - begun_s


def range_warnings(
    ranges: Sequence[Network],
    bridge: str,
    allowed: Sequence[Network],
    custom: Mapping[Network, str],
) -> list[NodeWarning]:
    """Check the host's routes once. ``custom`` has the network of each custom subnet. Blocks."""
    others = third_party_routes(bridge)
    overlaps = (*_subnet_overlaps(custom, others, allowed), *_overlaps(ranges, others, allowed))
    found = sorted(overlaps, key=lambda warning: warning.code.severity)
    if not any(warning.code is WarningCode.RANGE_OVERLAP for warning in found):
        # Ask the kernel whether the host reaches each subnet of the bridge by that bridge.
        for subnet in bridge_subnets(bridge):
            is_ours = subnet in custom or any(map(subnet.overlaps, ranges))
            if is_ours and not is_allowed(subnet, allowed) and (fault := diversion(subnet, bridge)):
                found.insert(0, NodeWarning(WarningCode.RANGE_OVERLAP, *fault, str(subnet)))
                break
    return found[:_WARNINGS_MAX]


def _overlaps(
    ranges: Sequence[Network], routes: Sequence[HostRoute], allowed: Sequence[Network]
) -> Iterator[NodeWarning]:
    for range_ in ranges:
        for route in dict.fromkeys(routes):
            network = route.network
            if not network.overlaps(range_) or is_allowed(network, allowed):
                continue
            text = f"the range {range_} overlaps the host's route to {network}"
            text += f" on {route.device}" if route.device else ""
            accept = f"accept the overlap with '--allow-overlap {network}'"
            if route.conflicts_with(range_):
                code, remedy = WarningCode.RANGE_OVERLAP, f"remove the route, or {accept}"
            else:
                code = WarningCode.RANGE_INSIDE_ROUTE
                remedy = f"if no machine there has an address of the range, {accept}"
            yield NodeWarning(code, text, remedy, str(network))


def _subnet_overlaps(
    custom: Mapping[Network, str], routes: Sequence[HostRoute], allowed: Sequence[Network]
) -> Iterator[NodeWarning]:
    for (subnet, name), route in product(custom.items(), dict.fromkeys(routes)):
        if not route.conflicts_with_subnet(subnet) or is_allowed(route.network, allowed):
            continue
        text = f'the subnet {subnet} of the network "{name}" overlaps the host\'s route to '
        text += f"{route.network} on {route.device}" if route.device else str(route.network)
        if found := _DOCKER_BRIDGE.fullmatch(route.device):
            text += f", the bridge of Docker's network {found[1]}"
        remedy = (
            "give one of the two another subnet, or accept the overlap with "
            f"'--allow-overlap {route.network}'"
        )
        yield NodeWarning(WarningCode.RANGE_OVERLAP, text, remedy, f"{name} {route.network}")
