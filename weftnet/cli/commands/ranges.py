"""Chooses a node's address range at its start, and checks the range against the host's routes.

Without ``--ipalloc-range``, a host keeps the range in its state file. A node
that has served containers before starts even if a route overlaps the range,
and only warns (:mod:`weftnet.host.range_watch`). The same holds for a node in
a pod (:mod:`weftnet.kube_pod.checks`).

A new node does not start if the default range overlaps a route. If the user gave the range, the
node uses it with a warning, as Weave Net does. A new node also refuses an IPv6 prefix that overlaps
a route, and any prefix on a host without IPv6. An IPv6-only network puts the IPv4 range on no
interface, so its IPv4 range is not checked.

A node with a peers file may already serve containers whose addresses the user has chosen. If the
default range overlaps a route, such a node therefore starts without a range.

Ref: docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from ipaddress import IPv4Network
from typing import NamedTuple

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
from weftnet.ipam.database import IpamStore
from weftnet.linux.settings.ipv6 import ipv6_problem
from weftnet.options.common import DEFAULT_PREFIX, DEFAULT_RANGE
from weftnet.state.database import StateInUseError
from weftnet.state.own_bridge import stored_bridge
from weftnet.state.store import StateStore, state_path

log = logging.getLogger(__name__)


class LastRun(NamedTuple):
    """What the state file says about the node's previous run."""

    range: str | None = None
    bridge: str | None = None
    has_served: bool = False


def resolve_range(
    given: str | None,
    bridge: str,
    allowed: Sequence[str],
    db_prefix: str = DEFAULT_PREFIX,
    *,
    in_pod: bool = False,
    is_optional: bool = False,
    plan: AddressPlan = IPV4_ONLY,
) -> str:
    """Return the address range: ``given``, else that of the state file, else the default.

    The overlap check ignores the node's own routes (:mod:`weftnet.host.overlap`), and routes within
    the networks in ``allowed``. ``bridge`` is the node's own bridge, and ``db_prefix`` the prefix
    of its state file. The call blocks and must not run on an event loop.

    If the default range overlaps a route and ``is_optional`` is true, the result is "", and the
    node allocates no addresses.

    Raises:
        ConfigError: the node is new, and the default range or the IPv6 prefix overlaps a route, or
            the host has no IPv6 for the prefix. Also raised if an entry of ``allowed`` is not a
            network, if the node's containers are on another bridge, or if another process has the
            state file open.
    """
    accepted = parse_allowed(allowed)
    last = _read_last_run(db_prefix)
    # A pod uses the cluster's range, and ignores the range in a state file left on the host.
    stored = None if in_pod else last.range
    text = (stored or DEFAULT_RANGE) if given is None else given
    try:
        network = IPv4Network(text)
    except ValueError:
        return text  # "" or an invalid range, which control refuses when it parses the option
    may_refuse = not (in_pod or last.has_served)
    if Family.IPV6 in plan.families and may_refuse and (problem := ipv6_problem(bridge)):
        raise OptionError("--ipalloc-range6", f"{problem}; or leave the option out")
    try:
        routes = third_party_routes(bridge)
    except PlatformError as err:
        log.warning("cannot read routes; address range not checked for overlap", extra=kv(err=err))
        return text
    for range_ in plan.ranges(network):
        try:
            check_range(range_, routes, accepted)
        except OverlapError as err:
            if is_optional and given is None and stored is None and plan.prefix is None:
                log.warning("no addresses are allocated", extra=kv(reason=err))
                return ""
            if given is None or Family.of(range_) is Family.IPV6:
                _check_previous_bridge(range_, routes, bridge, last.bridge, in_pod)
                if may_refuse:
                    raise
            reason = err if may_refuse else err.detail
            log.warning("address range overlaps a route of this host", extra=kv(reason=reason))
    return text


def last_run(db_prefix: str) -> LastRun:
    """Read the state file of a stopped node. Return the defaults if the file cannot be opened."""
    try:
        return _read_last_run(db_prefix)
    except StateInUseError, PermissionError:
        return LastRun()


def _read_last_run(db_prefix: str) -> LastRun:
    if not state_path(db_prefix).exists():
        return LastRun()
    try:
        with StateStore.open(db_prefix) as state:
            owner = IpamStore(state).identity()
            range_ = None if owner is None else owner.universe.as_cidr_text()
            return LastRun(range_, stored_bridge(state), state.has_served())
    except StateInUseError:
        # Do not fall back to the defaults. If the file became free a moment later, the node would
        # start with the default range in place of the stored one.
        raise
    except ConfigError:
        return LastRun()  # control opens the file next, and reports the error


def _check_previous_bridge(
    network: Network, routes: Sequence[HostRoute], bridge: str, last: str | None, in_pod: bool
) -> None:
    """Raise ConfigError if the overlapping route belongs to the bridge of the node's last run."""
    if last != bridge and any(
        route.device == last and route.network.overlaps(network) for route in routes
    ):
        removal = "uninstall.yaml" if in_pod else "weft reset --force"
        raise ConfigError(
            f"--weave-bridge: this node's containers are on bridge {last}, not {bridge}; give "
            f"--weave-bridge {last}; only if they can be disconnected, remove the old node with: "
            f"{removal}"
        )
