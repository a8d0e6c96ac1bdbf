"""The check of a node's address range against the host's routes.

If the default range overlaps a route, the node does not start. A range that the user gave is used
with a warning, as in Weave Net. A node in a pod always starts, since its pods may depend on it, and
checks the range itself (:mod:`weftnet.kube_pod.checks`). An IPv6 prefix is treated like
the default range, and also refused on a host without IPv6. An IPv6-only network puts the IPv4 range
on no interface, so that is not checked.

Source of truth: docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from ipaddress import IPv4Network

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError, OptionError, PlatformError
from weftnet.base.ip import Family, Network
from weftnet.base.log import kv
from weftnet.host.overlap import (
    HostRoute,
    OverlapError,
    check_range,
    parse_allowed,
    third_party_routes,
)
from weftnet.linux.settings.ipv6 import ipv6_problem
from weftnet.options.common import DEFAULT_PREFIX, DEFAULT_RANGE
from weftnet.state.own_bridge import last_bridge

log = logging.getLogger(__name__)


def resolve_range(
    given: str | None,
    bridge: str,
    allowed: Sequence[str],
    db_prefix: str = DEFAULT_PREFIX,
    *,
    in_pod: bool = False,
    plan: AddressPlan = IPV4_ONLY,
) -> str:
    """Return the address range after checking it; the default if ``given`` is None.

    Routes of the node itself do not count (:mod:`weftnet.host.overlap`), and routes
    inside of ``allowed`` are accepted. ``bridge`` is the node's own bridge, ``db_prefix`` the
    prefix of its state file. The call blocks and must not run on an event loop.

    Raises:
        ConfigError: the default or the plan's prefix overlaps a route, the host has no IPv6 for the
            prefix, or one of ``allowed`` is not a network.
    """
    accepted = parse_allowed(allowed)
    text = DEFAULT_RANGE if given is None else given
    try:
        network = IPv4Network(text)
    except ValueError:
        return text  # "" or an invalid range, which control refuses when it parses the option
    if Family.IPV6 in plan.families and not in_pod and (problem := ipv6_problem(bridge)):
        raise OptionError("--ipalloc-range6", f"{problem}; or leave the option out")
    try:
        routes = third_party_routes(bridge, db_prefix)
    except PlatformError as err:
        log.warning("cannot read routes; address range not checked for overlap", extra=kv(err=err))
        return text
    for range_ in plan.ranges(network):
        try:
            check_range(range_, routes, accepted)
        except OverlapError as err:
            if given is None or Family.of(range_) is Family.IPV6:
                _check_previous_bridge(range_, routes, bridge, db_prefix, in_pod)
                if not in_pod:
                    raise
            reason = err.detail if in_pod else err
            log.warning("address range overlaps a route of this host", extra=kv(reason=reason))
    return text


def _check_previous_bridge(
    network: Network, routes: Sequence[HostRoute], bridge: str, db_prefix: str, in_pod: bool
) -> None:
    """Raise ConfigError if the overlapping route belongs to the bridge of the node's last run."""
    last = last_bridge(db_prefix)
    if last != bridge and any(
        route.device == last and route.network.overlaps(network) for route in routes
    ):
        removal = "uninstall.yaml" if in_pod else "weft reset --force"
        raise ConfigError(
            f"--weave-bridge: this node's containers are on bridge {last}, not {bridge}; give "
            f"--weave-bridge {last}, or remove the old node with: {removal}"
        )
