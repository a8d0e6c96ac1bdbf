"""The checks of ``weft doctor`` that come from the report of a running node."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from weftnet.base.text import list_some
from weftnet.contract import flow_cache
from weftnet.contract.docker import DriverView
from weftnet.contract.offloads import refusals
from weftnet.contract.warnings import Severity, WarningCode, from_report
from weftnet.doctor.check import OK, WARN, Check, either


def with_report(node: dict[str, Any], host_checks: list[Check]) -> list[Check]:
    """Return the host's checks, followed by the checks that only the node's report provides."""
    checks = [*host_checks, *_docker_driver(node), *_host_keys(node)]
    checks += _node_warnings(node, checks)
    return [*checks, *_drops(node), *_offloads(node), *_fast_path(node), *_flow_cache(node)]


def _node_warnings(node: dict[str, Any], checks: list[Check]) -> list[Check]:
    """Return a check for each warning of the running node that ``checks`` does not yet cover."""
    found = {check.code for check in checks}
    details = [check.detail for check in checks if check.state != OK]
    return [
        Check.of("password" if each.code is WarningCode.PASSWORD_MISMATCH else "node", each)
        for each in from_report(node)
        if each.code not in found and each.code.severity is not Severity.INFO
        if not any(detail in each.text for detail in details)
    ]


def _host_keys(node: dict[str, Any]) -> list[Check]:
    """Report on the member list, if the running node has one."""
    if not (members := node.get("Members")):
        return []
    codes = (WarningCode.NOT_A_MEMBER, WarningCode.KEY_NOT_APPROVED, WarningCode.NETWORK_UNLOCKED)
    faults = [Check.of("host keys", each) for each in from_report(node) if each.code in codes]
    return faults or [Check("host keys", OK, members["Summary"])]


def _docker_driver(node: dict[str, Any]) -> list[Check]:
    """Report on the node's Docker network driver, if the host has Docker."""
    name, codes = "Docker driver", (WarningCode.DOCKER_DRIVER, WarningCode.DOCKER_NETWORK)
    faults = [Check.of(name, each) for each in from_report(node) if each.code in codes]
    try:
        driver = msgspec.convert(node.get("DockerDriver"), DriverView)
    except msgspec.ValidationError:  # the node has no driver
        return faults
    # The systemd unit creates Docker's plugin directory on every host. The driver therefore waits
    # for Docker even where Docker is not installed, which is no fault. Nor does a client need it.
    is_needed = not node.get("Client") and (driver.networks or shutil.which("dockerd"))
    if not (driver.connected or is_needed):
        return faults
    remedy = "start Docker; if it runs, let it listen on /var/run/docker.sock"
    return faults or [either(driver.connected, name, driver.summary, driver.summary, WARN, remedy)]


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
