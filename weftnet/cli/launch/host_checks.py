"""Checks that a node can work on this host, before a launch changes anything."""

from __future__ import annotations

from ipaddress import IPv4Network

import anyio

from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import NftError, OptionError, StartRefusedError
from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.linux import capabilities, kernel
from weftnet.migration.conflicts import check_devices, takes_over
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.node import ControlOptions, LaunchOptions


def check_kernel() -> None:
    """Raise StartRefusedError if the kernel is too old."""
    if problem := kernel.version_problem():
        raise StartRefusedError(problem)


def check_host(options: LaunchOptions) -> None:
    """Raise ConfigError if a node with these options would conflict with the host's devices."""
    check_take_over(options)
    if not options.adopt:
        check_devices(options.capture, options.bridge)


def check_mtu(options: LaunchOptions) -> None:
    """Raise OptionError if the MTU is invalid, or too small for a node with IPv6."""
    if not 0 < (mtu := options.parse_mtu()) < IPV6_MTU_MIN:  # 0 means auto
        return
    if Family.IPV6 in parse_plan(options.ipalloc_range6, options.ip_families).families:
        raise OptionError("--mtu", f"{mtu} is too small for IPv6; give {IPV6_MTU_MIN} or more")


def check_take_over(options: ControlOptions) -> None:
    """Raise ConfigError if ``--adopt`` is to replace Weave Net's rules, but ours cannot be loaded.

    The check applies only to the take-over itself. ``--adopt`` stays stored afterwards, and a later
    start must not fail, because a node without rules still forwards for its containers.
    """
    # The node itself reports a missing NET_ADMIN.
    if not options.adopt or capabilities.lacking("NET_ADMIN"):
        return
    if takes_over(options) and (problem := anyio.run(_rules_problem, options)):
        raise OptionError(
            "--adopt",
            f"the node's rules cannot replace Weave Net's, so nothing was changed: {problem}; "
            "remove the cause, or manage the rules yourself with IPTABLES_BACKEND=none",
        )


async def _rules_problem(options: ControlOptions) -> str:
    # Import these late, or the supervisor would keep the unused modules in its memory.
    from weftnet.host.firewall.firewall import try_rules
    from weftnet.host.firewall.missing_parts import port_security_problem
    from weftnet.host.service import HostSettings
    from weftnet.migration.leftovers import may_have_rules

    plan = parse_plan(options.ipalloc_range6, options.ip_families)
    settings = HostSettings.of(options, plan, HostSettings().fixed.control_ports)
    if not settings.filters_packets or not await may_have_rules():
        return ""
    rules = settings.rules()
    # The range may not be known yet. Use the default, since every range needs the same
    # kernel features.
    try:
        missing = await try_rules(rules, plan.ranges(IPv4Network(DEFAULT_RANGE)))
    except NftError as err:
        return err.reason
    return port_security_problem(rules, missing)
