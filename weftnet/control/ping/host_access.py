"""Tests for ``weft ping`` whether the host's own programs reach a container. Blocking.

The other probes enter the overlay at the router, so they pass even if the host has no address
there. This one takes the way of any program: through the kernel's routes and packet filter.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator

from weftnet.api.node_view import NodeView
from weftnet.base.ip import Address, Family
from weftnet.control.proofs.exchange import DISCARD_PORT, PortProbe, exchange
from weftnet.host.route_checks import bridge_subnets
from weftnet.linux.devices import index_of
from weftnet.linux.routes import find_route


def host_notes(view: NodeView, bridge: str, address: Address, timeout_s: float) -> list[str]:
    """Return a note with a remedy if the host does not reach ``address``. Raises NetlinkError."""
    path = find_route(str(address))
    # Send nothing along another route, and nothing that a network policy would count as a denial.
    is_routed = path is not None and path.interface == index_of(bridge)
    if is_routed and (view.policy is not None or _responds(address, timeout_s)):
        return []
    return [f"programs on this host do not reach it; {next(_remedies(view, bridge, address))}"]


def _responds(address: Address, timeout_s: float) -> bool:
    with socket.socket(Family.of(address).af, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        exchange([probe := PortProbe(sock, (str(address), DISCARD_PORT))], timeout_s)
    return probe.is_answered


def _remedies(view: NodeView, bridge: str, address: Address) -> Iterator[str]:
    """Yield the remedies, the most specific one first."""
    own = [each for each in bridge_subnets(bridge) if address in each]
    for network in () if view.networks is None else view.networks.named:
        subnets = [each for each in view.plan.networks(network.subnet) if address in each]
        if network.isolated and subnets and subnets[0] not in own:
            yield f"its network is isolated, so run 'weft expose --network {network.name}'"
    if not own:
        yield "give the host an address in its subnet with 'weft expose'"
    yield "run 'weft doctor', and check the container's own firewall"
