"""The checks of ``weft doctor`` that come from the report of a running node."""

from __future__ import annotations

import shutil
from typing import Any

import msgspec

from weftnet.contract import flow_cache
from weftnet.contract.docker import DriverView
from weftnet.contract.offloads import refusals
from weftnet.contract.warnings import Severity, WarningCode, from_report
from weftnet.doctor.check import OK, WARN, Check, either


def with_report(node: dict[str, Any], of_host: list[Check]) -> list[Check]:
    """Return the checks of the host, and then what only the node's report shows."""
    checks = [*of_host, *_docker_driver(node), *_host_keys(node)]
    checks += _node_warnings(node, checks)
    return [*checks, *_offloads(node), *_fast_path(node), *_flow_cache(node)]


def _node_warnings(node: dict[str, Any], checks: list[Check]) -> list[Check]:
    """Add the faults that the running node reports and no check has found."""
    found = {check.code for check in checks}
    details = [check.detail for check in checks if check.state != OK]
    return [
        Check.of("password" if each.code is WarningCode.PASSWORD_MISMATCH else "node", each)
        for each in from_report(node)
        if each.code not in found and each.code.severity is not Severity.INFO
        if not any(detail in each.text for detail in details)
    ]


def _host_keys(node: dict[str, Any]) -> list[Check]:
    """Report the member list of a running node that has one."""
    if not (members := node.get("Members")):
        return []
    codes = (WarningCode.NOT_A_MEMBER, WarningCode.KEY_NOT_APPROVED, WarningCode.NETWORK_UNLOCKED)
    faults = [Check.of("host keys", each) for each in from_report(node) if each.code in codes]
    return faults or [Check("host keys", OK, members["Summary"])]


def _docker_driver(node: dict[str, Any]) -> list[Check]:
    """Report the driver of a running node on a host with Docker."""
    name, codes = "Docker driver", (WarningCode.DOCKER_DRIVER, WarningCode.DOCKER_NETWORK)
    faults = [Check.of(name, each) for each in from_report(node) if each.code in codes]
    try:
        driver = msgspec.convert(node.get("DockerDriver"), DriverView)
    except msgspec.ValidationError:  # no driver, or an earlier release
        return faults
    # the unit makes Docker's directory for plugins on every host, so the driver waits there too
    if not (driver.connected or driver.networks or shutil.which("dockerd")):
        return faults
    remedy = "start Docker; if it runs, let it listen on /var/run/docker.sock"
    return faults or [either(driver.connected, name, driver.summary, driver.summary, WARN, remedy)]


def _offloads(node: dict[str, Any]) -> list[Check]:
    """Name the offloads that the kernel refuses to the router."""
    if not node.get("Joins"):
        return []
    found = [Check("offloads", WARN, detail, remedy) for detail, remedy in refusals(node)]
    return found or [Check("offloads", OK, "the kernel has refused none so far")]


def _fast_path(node: dict[str, Any]) -> list[Check]:
    """Report for how many peers the fast path is in use, and the reasons where it is not."""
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
    """Report the state of the flow cache, and why it leaves out peers of the fast path."""
    if not (cache := node.get("FlowCache")):
        return []
    detail = flow_cache.summary(cache)
    fast = (each for each in node["Forwarders"] if not each["NotFast"])
    if cache["Enabled"] and (reasons := {each["NotCached"] for each in fast} - {None}):
        detail += f"; peers left out: {'; '.join(sorted(reasons))}"
    return [Check("flow cache", OK, detail)]
