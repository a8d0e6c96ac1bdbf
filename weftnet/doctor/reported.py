"""The checks of ``weft doctor`` that come from a node's warnings, and from its report."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from weftnet.base.text import list_some
from weftnet.contract import flow_cache
from weftnet.contract.docker import DriverView
from weftnet.contract.offloads import refusals
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.doctor.check import OK, WARN, Check
from weftnet.host.needed_settings import kernel_tables

#: The check under whose name a warning appears. Other warnings appear under the name ``node``.
_CHECKS: Final = {
    WarningCode.IPV6_DISABLED: "IPv6",
    WarningCode.FORWARDING_DISABLED: "ip_forward",
    WarningCode.BRIDGE_NETFILTER_MISSING: "br_netfilter",
    WarningCode.LAN_LOOP: "joined LANs",
    WarningCode.PACKET_FILTER_FAILED: "packet filter",
    WarningCode.PACKET_FILTER_CONFLICT: "packet filter",
    WarningCode.RANGE_OVERLAP: "overlap",
    WarningCode.RANGE_INSIDE_ROUTE: "overlap",
    WarningCode.DOCKER_DRIVER: "Docker driver",
    WarningCode.DOCKER_NETWORK: "Docker driver",
    WarningCode.NOT_A_MEMBER: "host keys",
    WarningCode.KEY_NOT_APPROVED: "host keys",
    WarningCode.NETWORK_UNLOCKED: "host keys",
    WarningCode.PASSWORD_MISMATCH: "password",
}


def with_warnings(checks: Sequence[Check], warnings: Sequence[NodeWarning]) -> list[Check]:
    """Replace the checks for which there are warnings by these, and add the other warnings.

    A warning is left out if a check has already explained it.
    """
    tables = {each.settings[-1]: each.what for each in kernel_tables()}
    faults = [
        Check.of(_CHECKS.get(each.code) or tables.get(each.subject, "node"), each)
        for each in warnings
        if each.code in _CHECKS or each.code.severity is not Severity.INFO
    ]
    replaced = {each.name for each in faults} - {"node"}
    kept = [each for each in checks if each.name not in replaced]
    codes = {each.code for each in kept}
    details = [each.detail for each in kept if each.state != OK]
    return kept + [
        each
        for each in faults
        if each.code not in codes and not any(detail in each.detail for detail in details)
    ]


def examine_report(node: dict[str, Any]) -> Iterator[Check]:
    """Yield the checks that only the report of a running node provides."""
    if members := node.get("Members"):
        yield Check("host keys", OK, members["Summary"])
    for examine in (_docker_driver, _drops, _offloads, _fast_path, _flow_cache):
        yield from examine(node)


def _docker_driver(node: dict[str, Any]) -> list[Check]:
    """Report on the node's Docker network driver, if the host has Docker."""
    try:
        driver = msgspec.convert(node.get("DockerDriver"), DriverView)
    except msgspec.ValidationError:  # the node has no driver
        return []
    if driver.connected:
        return [Check("Docker driver", OK, driver.summary)]
    # The systemd unit creates Docker's plugin directory on every host. The driver therefore waits
    # for Docker even where Docker is not installed, which is no fault. Nor does a client need it.
    is_needed = not node.get("Client") and (driver.networks or shutil.which("dockerd"))
    remedy = "start Docker; if it runs, let it listen on /var/run/docker.sock"
    return [Check("Docker driver", WARN, driver.summary, remedy)] if is_needed else []


def _drops(node: dict[str, Any]) -> Iterator[Check]:
    """Report the recent drops of the node's protections. They are no fault of the host."""
    drops = node.get("Drops") or {}
    if senders := Counter[str](drops.get("PortSecurity")).most_common():
        who = list_some([f"{name} ({count})" for name, count in senders])
        yield Check("port security", OK, f"dropped frames with a foreign source, sent by {who}")
    if count := drops.get("RouterPorts"):
        detail = f"dropped packets from containers to a router's port outside the overlay: {count}"
        yield Check("router ports", OK, detail)


def _offloads(node: dict[str, Any]) -> list[Check]:
    """Report the offloads that the router asked for and the kernel refused."""
    if not node.get("Joins"):
        return []
    found = [Check("offloads", WARN, detail, remedy) for detail, remedy in refusals(node)]
    return found or [Check("offloads", OK, "the kernel has refused none so far")]


def _fast_path(node: dict[str, Any]) -> list[Check]:
    """Report how many peers use the fast path, and why the other peers do not."""
    peers = node.get("Forwarders") or ()
    if not peers:
        return []
    in_kernel = sum(each.get("Overlay") == "fastdp" for each in peers)
    reasons = sorted({each["NotFast"] for each in peers if each.get("NotFast")})
    detail = f"the kernel forwards frames of {in_kernel} of {len(peers)} peers"
    if reasons:
        detail += f"; the router forwards the others: {'; '.join(reasons)}"
    return [Check("fast path", OK, detail)]


def _flow_cache(node: dict[str, Any]) -> list[Check]:
    """Report the state of the flow cache, and why it skips some peers that use the fast path."""
    if not (cache := node.get("FlowCache")):
        return []
    detail = flow_cache.summary(cache)
    fast = (each for each in node["Forwarders"] if not each["NotFast"])
    if cache["Enabled"] and (reasons := {each["NotCached"] for each in fast} - {None}):
        detail += f"; peers left out: {'; '.join(sorted(reasons))}"
    return [Check("flow cache", OK, detail)]
