"""This program runs checks inside the virtual machine.

    python -m tests.vm.inside CHOSEN

CHOSEN is a comma-separated list of positions in CHECKS, because the kernel's command line is too
short for names. The checks share one dual-stack cluster of two nodes, and each undoes its changes.
A check's result is empty on success. Otherwise it is the error, with the nodes' and kernel's logs.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

import anyio

from tests.kernel.guest import RESULTS, put_result
from tests.netns.flow_cache.cluster import clustered
from tests.netns.flow_cache.pair import ComparedTraffic
from tests.vm import flow_cache, ipvs, packet_filter, uplinks
from tests.vm.probes import expect
from weftnet.base.ip import Family
from weftnet.lab.host import Host

_Check = Callable[..., Awaitable[None]]
_LOG_LINES: Final = 40
#: The priority of the kernel's errors, such as "hw csum failure".
_ERRORS: Final = "--level=emerg,alert,crit,err"


async def the_nodes_log_no_error(traffic: ComparedTraffic) -> None:
    """Read what the nodes have logged during all checks."""
    lines = [line for host in traffic.cached.lab.hosts for line in _node_log(host)]
    expect([line for line in lines if " ERROR " in line], [])


async def the_kernel_logs_no_error(traffic: ComparedTraffic) -> None:
    """Read what the kernel has logged since the boot ended; a WARN or an oops also taints it."""
    expect(_kernel_log(_ERRORS), [])
    expect(traffic.cached.lab.switch.read("/proc/sys/kernel/tainted"), "0")


def _once(*checks: _Check) -> dict[str, tuple]:
    return {check.__name__: (check,) for check in checks}


def _for_each(values: Iterable[object], *checks: _Check) -> dict[str, tuple]:
    return {f"{check.__name__}-{value}": (check, value) for value in values for check in checks}


#: By name: a function, and its arguments after the first.
CHECKS: Final = {
    **_for_each(
        Family,
        packet_filter.multicast_does_not_return,
        packet_filter.multicast_stays_in_its_subnet,
        packet_filter.port_security_drops_other_sources,
    ),
    **_once(
        packet_filter.only_outbound_traffic_is_masqueraded,
        packet_filter.pods_do_not_reach_routers,
        packet_filter.a_forward_policy_of_drop_is_opened,
        packet_filter.a_deleted_table_is_restored,
        packet_filter.saved_rules_load_at_boot,
        packet_filter.dns_responses_are_diverted_by_rules_that_load,
    ),
    **_for_each(
        uplinks.DRIVERS, flow_cache.flows_are_cached, flow_cache.cached_streams_arrive_intact
    ),
    **_once(
        flow_cache.connections_end_as_usual,
        flow_cache.only_ports_with_a_qdisc_are_hooked,
        flow_cache.a_drop_rule_stops_cached_flows,
        flow_cache.a_policy_ends_cached_flows,
    ),
    **_for_each(
        Family,
        ipvs.ipvs_keeps_the_source,
        ipvs.ipvs_obeys_ingress_policy,
        ipvs.ipvs_obeys_egress_policy,
        ipvs.ipvs_opens_no_port_of_the_host,
    ),
    **_once(
        ipvs.ipvs_flows_are_cached_until_denied, the_nodes_log_no_error, the_kernel_logs_no_error
    ),
}


def _node_log(host: Host) -> list[str]:
    return host.weft.stderr().splitlines() if host.weft else []


def _kernel_log(*options: str) -> list[str]:
    return subprocess.check_output(["dmesg", *options], text=True).splitlines()


def _describe_failure(hosts: Iterable[Host] = ()) -> str:
    logs = {host.name: _node_log(host) for host in hosts} | {"the kernel": _kernel_log()}
    parts = [traceback.format_exc()]
    for name, lines in logs.items():
        parts.append("\n  ".join([f"the log of {name} ends:", *lines[-_LOG_LINES:]]))
    return "\n".join(parts)


async def _run(waiting: list[str]) -> None:
    _kernel_log("--clear")
    try:
        async with clustered(Path(tempfile.mkdtemp()), "--policy-own-node") as network:
            uplinks.distribute(network.lab)
            uplinks.use(network.lab, uplinks.DRIVERS[0])
            ipvs.add_services(network)
            await network.wait_for_fast_path()
            traffic = ComparedTraffic(network)
            while waiting:
                check, *arguments = CHECKS[waiting[0]]
                fault = ""
                try:
                    await check(traffic, *arguments)
                except Exception:  # noqa: BLE001  (the next check runs all the same)
                    fault = _describe_failure(network.lab.hosts)
                put_result(RESULTS, waiting.pop(0), fault)
    except Exception:  # noqa: BLE001  (the tests outside report it)
        fault = _describe_failure()
        for name in waiting:
            put_result(RESULTS, name, fault)


if __name__ == "__main__":
    anyio.run(_run, [list(CHECKS)[int(each)] for each in sys.argv[1].split(",")])
