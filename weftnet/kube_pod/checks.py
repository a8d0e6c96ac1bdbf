"""This module checks this host's Node, and checks the pods' address ranges for overlaps.

A range may overlap the host's routes or the addresses of Nodes. Each node reports only on its own
Node, so that one fault causes one Event instead of one per node.

An overlap prevents a cluster from starting to use a range. It never stops a cluster that already
uses the range: its nodes, including new ones, serve pods and warn. The exception is a route that
another pod network has left on a host (a *leftover*). A leftover keeps a new node from serving pods
even in such a cluster, because that node's pods would be unreachable.

Ref: docs/operate/kubernetes.md#overlapping-ranges.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, ip_address, ip_network
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import PlatformError
from weftnet.base.ip import Family, Network
from weftnet.base.log import kv
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.overlap import HostRoute, free_ranges, is_allowed, third_party_routes
from weftnet.ipam.status import IpamStatus
from weftnet.kube_api.nodes import ClusterNode, Groups
from weftnet.options.variables import RANGES

log = logging.getLogger(__name__)

#: These files are cheap to read. Routes are listed only if a file changes, or after ``_RELIST_S``.
_TABLES: Final = {
    Family.IPV4: Path("/proc/thread-self/net/route"),
    Family.IPV6: Path("/proc/thread-self/net/ipv6_route"),
}
_RELIST_S: Final = 600.0
#: Maximum number of warnings about routes. Another pod network may have left a route per node.
_ROUTES_MAX: Final = 3
#: Devices of flannel, Calico, Cilium and kube-router.
_LEFTOVERS: Final = ("cni0", "flannel", "vxlan.calico", "cali", "tunl0", "cilium_", "kube-bridge")


def unusable_address(own: ClusterNode, alike: Sequence[str], nodes: int) -> NodeWarning | None:
    """Return a warning if peers cannot dial our Node. ``alike`` are those with its addresses."""
    remedy = "give each kubelet its host's own address with '--node-ip'"
    if not own.address and nodes > 1:
        text = f"Nodes without an IP address cannot be dialled: {list_some(alike)}"
    elif len(alike) > 1:
        text = f"Nodes that share the address {own.address} cannot be dialled: {list_some(alike)}"
        remedy += "; only if one of the hosts is gone for good, delete its Node"
    else:
        return None
    return NodeWarning(WarningCode.NODE_ADDRESS_UNUSABLE, text, remedy, own.address)


def other_pod_ranges(
    own: ClusterNode, range_: IPv4Network, plan: AddressPlan = IPV4_ONLY
) -> Iterator[NodeWarning]:
    """Yield a warning for each family in which the cluster expects this Node's pods elsewhere."""
    expected = {Family.of(each): ip_network(each) for each in own.pod_cidrs}
    if expected and expected.keys().isdisjoint(plan.families):
        family, cidr = next(iter(expected.items()))
        yield NodeWarning(
            WarningCode.POD_CIDR_MISMATCH,
            f"the Node's podCIDR {cidr} is {family}, but pods get no such address, so they "
            "probably reach no Service",
            f"set {RANGES[family]} to the cluster's pod range, and IP_FAMILIES to "
            f"{str(family).lower()}",
            str(cidr),
        )
    for ours in plan.ranges(range_):
        if (family := Family.of(ours)) not in expected or is_allowed(
            cidr := expected[family], [ours]
        ):
            continue
        yield NodeWarning(
            WarningCode.POD_CIDR_MISMATCH,
            f"the Node's podCIDR {cidr} is outside the pods' range {ours}, so kube-proxy "
            "probably masquerades connections to Services, and network policies deny allowed "
            "clients",
            f"set {RANGES[family]} to the cluster's pod range; or set kube-proxy's clusterCIDR to "
            f"{ours}, and CHECK_POD_CIDR to 0",
            str(cidr),
        )


class Overlap(msgspec.Struct, frozen=True):
    """An overlap of the pods' range. ``is_leftover`` is true if another pod network caused it."""

    warning: NodeWarning
    is_leftover: bool = False

    def holds_back(self, status: IpamStatus) -> bool:
        """Return whether a node with this state of IPAM must not begin to serve pods."""
        if self.warning.code is not WarningCode.RANGE_OVERLAP or status.active_ips:
            return False
        return self.is_leftover or all(each.free == each.size for each in status.entries)


class RangeCheck:
    """The overlaps of ``ranges``; those inside a network of ``allowed`` are accepted."""

    def __init__(self, ranges: Sequence[Network], bridge: str, allowed: Sequence[Network]) -> None:
        self._ranges = ranges
        self._bridge = bridge
        self._allowed = allowed
        self._routes: list[HostRoute] = []
        self._tables: list[list[bytes]] = []
        self._listed_at = -math.inf
        self._nodes_inside: Groups[Network] = Groups()

    def node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        """Follow a change of the Nodes."""
        for range_ in self._ranges:
            for node, key in ((old, None), (new, range_)):
                if node is not None and (dialled := node.address_in(Family.of(range_))):
                    address = ip_address(dialled)
                    if address in range_ and not any(address in each for each in self._allowed):
                        self._nodes_inside.put(f"{node.name} ({address})", key)

    async def refresh(self) -> None:
        """Read the host's routes again. If that fails, keep the routes that were read last."""
        if not self._ranges:
            return
        now = anyio.current_time()
        try:
            tables = await run_in_thread(self._read_tables)
            if tables != self._tables or now - self._listed_at > _RELIST_S:
                self._tables, self._listed_at = tables, now
                self._routes = await run_in_thread(third_party_routes, self._bridge)
        except (OSError, PlatformError) as err:
            log.debug("cannot read routes", extra=kv(err=err))

    def _read_tables(self) -> list[list[bytes]]:
        """Return the destinations and devices of the routes, without the counters of their use."""
        found = []
        for family in map(Family.of, self._ranges):
            with suppress(FileNotFoundError):  # a host without IPv6
                lines = map(bytes.split, _TABLES[family].read_bytes().splitlines())
                found += [
                    each if family is Family.IPV4 else [*each[:2], each[-1]] for each in lines
                ]
        return found

    def overlaps(self) -> list[Overlap]:
        """List the overlaps with the routes last read, and with the Nodes."""
        return [
            each
            for range_ in self._ranges
            for each in find_overlaps(
                range_, self._routes, self._nodes_inside[range_], self._allowed
            )
        ]


def find_overlaps(
    range_: Network,
    routes: Sequence[HostRoute],
    inside: Sequence[str],
    allowed: Sequence[Network] = (),
) -> Iterator[Overlap]:
    """Yield the overlaps of a range: leftovers, then other routes, then the Nodes ``inside``."""
    family = Family.of(range_)
    routes = [each for each in routes if Family.of(each.network) is family]
    found = {
        route
        for route in routes
        if route.network.overlaps(range_) and not is_allowed(route.network, allowed)
    }
    ordered = sorted(
        found, key=lambda one: (not _is_leftover(one), -one.network.prefixlen, str(one))
    )
    for route in ordered[:_ROUTES_MAX]:
        yield _route_overlap(range_, route, routes)
    if inside:
        text = f"the pods' range {range_} contains addresses of Nodes: {list_some(inside)}"
        remedy = _remedy(range_, routes, "NETWORK")
        yield Overlap(NodeWarning(WarningCode.RANGE_OVERLAP, text, remedy))


def _is_leftover(route: HostRoute) -> bool:
    return route.device.startswith(_LEFTOVERS)


def _route_overlap(range_: Network, route: HostRoute, routes: Sequence[HostRoute]) -> Overlap:
    network, device = route.network, route.device
    is_wider = network.prefixlen < range_.prefixlen
    code = WarningCode.RANGE_INSIDE_ROUTE if is_wider else WarningCode.RANGE_OVERLAP
    text = f"the pods' range {range_} overlaps the host's route to {network}"
    text += f" on {device}" if device else ""
    remedy = _remedy(range_, routes, str(network))
    if _is_leftover(route) or not device:  # Calico leaves blackhole routes, which have no device
        # the kernel's own tunl0 cannot be deleted
        what = f"link delete {device}" if device not in ("", "tunl0") else f"route delete {network}"
        remedy = f"if another pod network left it, reboot the host or run 'ip {what}'; or {remedy}"
    return Overlap(NodeWarning(code, text, remedy, str(network)), _is_leftover(route))


def _remedy(range_: Network, routes: Sequence[HostRoute], network: str) -> str:
    family = Family.of(range_)
    taken = [*routes, HostRoute(range_, "")]
    example = "".join(
        f", such as {each}" for each in free_ranges(range_.prefixlen, taken, 1, family)
    )
    return (
        f"set {RANGES[family]} to a range that neither Services nor hosts use{example}; or "
        f"accept the overlap with '--allow-overlap {network}' in EXTRA_ARGS"
    )
