"""A check, based on their reports, of whether a lab's nodes have converged after a change.

A ping succeeds long before the nodes have converged. Afterwards, routes still adapt to the
topology, connections move to the fast path (kernel VXLAN), and the BPF flow cache attaches to
bridge ports. Each of these steps may reorder or drop a frame.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import permutations
from typing import Any

from weftnet.contract.flow_cache import BUSY_BYTES
from weftnet.lab.host import Host
from weftnet.lab.process import CommandError

_Links = set[tuple[str, str]]


async def find_pending(hosts: Sequence[Host], overlay: str | None) -> str:
    """Return a description of the first step that one of ``hosts`` has yet to take; "" if none."""
    names = {host.peer_name for host in hosts}
    links: _Links | None = None
    for host in hosts:
        try:
            report = await host.report()
        except CommandError as err:
            return str(err)
        router = report["Router"]
        if links is None:  # Without discovery, the first node's topology is the expected one.
            links = _all_links(names) if router["PeerDiscovery"] else set(_known_links(router))
        neighbours = {other for one, other in links if one == host.peer_name}
        for pending in (
            *_check_topology(router, names, links),
            *_check_routes(report, names, neighbours, is_full=links == _all_links(names)),
            *_check_paths(report, neighbours, overlay),
            *_check_hooks(host, report),
        ):
            return f"{host.name}: {pending}"
    return ""


def _all_links(names: set[str]) -> _Links:
    return set(permutations(names, 2))


def _known_links(router: dict[str, Any]) -> dict[tuple[str, str], bool]:
    return {
        (peer["Name"], link["Name"]): link["Established"]
        for peer in router["Peers"]
        for link in peer["Connections"] or ()
    }


def _check_topology(router: dict[str, Any], names: set[str], links: _Links) -> Iterator[str]:
    if (peers := {peer["Name"] for peer in router["Peers"]}) != names:
        yield f"knows the peers {sorted(peers)}"
    both_ways = links | {(other, one) for one, other in links}
    if (known := _known_links(router)) != dict.fromkeys(both_ways, True):
        yield f"has the topology {known}"


def _check_routes(
    report: dict[str, Any], names: set[str], neighbours: set[str], *, is_full: bool
) -> Iterator[str]:
    router = report["Router"]
    unicast = {each["Dest"]: each["Via"] for each in router["UnicastRoutes"]}
    if unicast.keys() != names or any(unicast.get(name) != name for name in neighbours):
        yield f"has the unicast routes {unicast}"
    relayed = {each["Source"]: set(each["Via"] or ()) for each in router["BroadcastRoutes"]}
    if relayed.pop(router["Name"], set()) != neighbours or (is_full and any(relayed.values())):
        yield f"has the broadcast routes {router['BroadcastRoutes']}"
    if report["Sequence"]["Router"] != report["Sequence"]["Control"]:
        yield "the router has not applied the routes"


def _check_paths(
    report: dict[str, Any], neighbours: set[str], overlay: str | None
) -> Iterator[str]:
    forwarders = {each["Name"]: each for each in report["Forwarders"]}
    for name in neighbours:
        if (path := forwarders.get(name)) is None:
            yield f"has no path to {name}"
        elif overlay not in (None, path["Overlay"]):
            yield f"reaches {name} by {path['Overlay']}: {path['NotFast']}"


def _check_hooks(host: Host, report: dict[str, Any]) -> Iterator[str]:
    if not (cache := report.get("FlowCache")) or not cache["Enabled"]:
        return
    decided = {*cache["DeliveredBytes"], *(each["Interface"] for each in cache["RefusedPorts"])}
    for port in {each for each in host.ports() if each.startswith("vethwepl")} - decided:
        if int(host.read(f"/sys/class/net/{port}/statistics/rx_bytes")) >= BUSY_BYTES:
            yield f"the flow cache has not hooked {port}"
