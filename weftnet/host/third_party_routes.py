"""The host's routes without those that the node itself has caused.

The node causes routes by the addresses of its own bridge, and by the gateway addresses that it adds
to the user's bridges. Other routes over a user's bridge are third-party routes, even that of an
address which another program added to the bridge. Source of truth:
docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Interface

from weftnet.base.errors import ConfigError
from weftnet.host.addresses.kernel import list_gateways
from weftnet.host.overlap import HostRoute, host_routes
from weftnet.ipam.addresses import EXPOSE_IDENT, exposed_bridge
from weftnet.state.store import StateStore, state_path


def third_party_routes(bridge: str, db_prefix: str | None = None) -> list[HostRoute]:
    """List the host's third-party routes; ``bridge`` is the node's own bridge.

    ``db_prefix`` is the location of the state file of a node that is not running. Earlier releases
    recorded only there which addresses they had added to bridges. The call blocks, so do not make
    it on an event loop's thread.

    Raises:
        NetlinkError: netlink failed.
    """
    ours = {(name, address.network) for name, address in list_gateways()}
    if db_prefix is not None:
        ours |= {(name, address.network) for name, address in _recorded_gateways(db_prefix)}
    return [each for each in host_routes((bridge,)) if (each.device, each.network) not in ours]


def _recorded_gateways(db_prefix: str) -> list[tuple[str, IPv4Interface]]:
    """Read bridge and address of each gateway from the node's state file."""
    if not state_path(db_prefix).exists():
        return []
    query = "SELECT ident, address, prefix_len FROM ipam_owned WHERE ident LIKE ?"
    try:
        with StateStore.open(db_prefix) as state:
            rows = state.rows(query, (f"{EXPOSE_IDENT}:%",))
    except ConfigError:
        return []  # in use, or not the node's file: the next program to open it reports that
    return [
        (exposed_bridge(ident) or "", IPv4Interface((IPv4Address(address), prefix_len)))
        for ident, address, prefix_len in rows
    ]
