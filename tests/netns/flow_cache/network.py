"""Harness with three real nodes, pods, Services, and flows that the test starts and stops.

    c, d ══ h2 ══ IPv4 ══ h1 ══ IPv6 ══ h3 ══ e
                         a, b

A rule at the ingress of each bridge counts the packets of each flow. The packets that the rule does
not see have gone through the flow cache.
"""

from __future__ import annotations

import re
import shlex
import socket
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from string import Template
from typing import TYPE_CHECKING, Final

import anyio

from tests.netns.flow_cache import services
from tests.netns.flow_cache.flows import Flow, Plan, Tap, describe, read_tag
from weftnet.base.ip import Family, pack
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node
from weftnet.lab.plan import container_address6
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.packet_filter.ctnetlink import GET_ENTRY
from weftnet.linux.packet_filter.nft_counters import list_counters
from weftnet.native.flows import count_tcx

if TYPE_CHECKING:
    from tests.cluster.server import ApiServer

#: The host of each pod.
HOSTS: Final = {"a": "h1", "b": "h1", "c": "h2", "d": "h2", "e": "h3"}
UNDERLAY: Final = ("both", "ipv4", "ipv6")
_PATHS: Final = (
    ("a", "c", ""),
    ("a", "b", ""),
    ("b", "d", services.CLUSTER_IP),
    ("c", "d", services.CLUSTER_IP),
    ("d", "a", services.MASQUERADED_IP),
    ("a", "c", "", Family.IPV6),
    ("c", "d", services.CLUSTER_IP6, Family.IPV6),
    ("e", "b", services.CLUSTER_IP),
    ("a", "e", services.MASQUERADED_IP6, Family.IPV6),
)
PLANS: Final = tuple(
    Plan(2 * index + offset, protocol, *path)
    for index, path in enumerate(_PATHS)
    for offset, protocol in enumerate(("tcp", "udp"))
)
REMOTE_TCP, REMOTE_UDP, LOCAL_TCP, LOCAL_UDP, SERVICE_TCP, SERVICE_UDP = PLANS[:6]
LOCAL_SERVICE_TCP, LOCAL_SERVICE_UDP, MASQUERADED_TCP, MASQUERADED_UDP = PLANS[6:10]
#: Named by the family of the flow, and that of the underlay.
TCP6_OVER_4, UDP6_OVER_4, LOCAL_TCP6, LOCAL_UDP6 = PLANS[10:14]
TCP4_OVER_6, UDP4_OVER_6, TCP6_OVER_6, UDP6_OVER_6 = PLANS[14:]
#: For a slow kernel.
PATIENCE_S: Final = 300.0
_DELETE_FLOW: Final = GET_ENTRY + 1
#: More than the times that a packet is queued on its way from pod to pod.
_HOPS: Final = 8


@dataclass(slots=True)
class Arrivals:
    """What became of one direction's messages in a window."""

    #: How many the receiving socket has read.
    count: int = 0
    #: Their headers at each place where they were seen.
    headers: set[str] = field(default_factory=set)


#: By flow and direction.
Outcome = dict[tuple[Plan, int], Arrivals]


class FlowLab:
    """The flows of ``plans`` on a lab whose nodes run. ``api`` is set in a Kubernetes cluster."""

    def __init__(
        self,
        lab: Lab,
        pods: dict[str, Container],
        plans: Sequence[Plan] = PLANS,
        api: ApiServer | None = None,
    ) -> None:
        self.lab, self.pods, self.api = lab, pods, api
        self.hosts = {host.name: host for host in lab.hosts}
        self.nodes: dict[str, Node] = {**self.hosts, **pods, "switch": lab.switch}
        self.flows = {plan: Flow(plan, pods[plan.client], pods[plan.server]) for plan in plans}
        self.taps = {name: Tap(pod, pod.interface) for name, pod in pods.items()}
        self.taps["switch"] = Tap(lab.switch, lab.hosts[0].port, outgoing=True)
        self._loopback = lab.switch.call(_open_loopback)
        self._seen: dict[tuple[int, int, int], set[str]] = defaultdict(set)
        self._names: dict[bytes, str] = {}
        self._counted: Counter[tuple[str, int]] = Counter()
        self._variables = {name: pod.ipv4 for name, pod in pods.items()}
        self._variables |= {f"{name}6": pod.ipv6 for name, pod in pods.items()}
        self._variables |= {f"port_{name}": pod.port for name, pod in pods.items()}
        self._learn_names()
        lab.switch.sysctl({"net/bridge/bridge-nf-call-ip6tables": 1})
        for pod in pods.values():
            pod.sysctl({"net/ipv6/flowlabel_state_ranges": 1})
        for name, host in self.hosts.items():
            host.sysctl({"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
            self.run(name, "nft -f -", _counters(plans))
            own = [plan for plan in plans if plan.service and HOSTS[plan.client] == name]
            write = services.by_nftables if api and name == "h2" else services.by_iptables
            for family in {plan.family for plan in plans}:
                host.sysctl({f"net/bridge/bridge-nf-call-{family.nft}tables": 1})
                self.run(name, *write([plan for plan in own if plan.family is family], family))

    def _learn_names(self) -> None:
        devices = [(name, name, pod.interface) for name, pod in self.pods.items()]
        devices += [(name, name, host.uplink) for name, host in self.hosts.items()]
        devices += [(f"{name}-bridge", name, "weave") for name in self.hosts]
        for label, node, device in [*devices, ("switch", "switch", "sw0")]:
            shown = self.run(node, f"ip addr show dev {device}")
            for mac in re.findall(r"link/ether (\S+)", shown):
                self._names[bytes.fromhex(mac.replace(":", ""))] = label
            for address in re.findall(r"inet6? ([0-9a-f.:]+)", shown):
                self._names[pack(address)] = label

    def close(self) -> None:
        """Close all sockets."""
        for flow in self.flows.values():
            flow.close()
        for tap in self.taps.values():
            tap.socket.close()
        self._loopback.close()

    def wait_for_backlog(self) -> None:
        """Wait for packets that a busy kernel has left to ksoftirqd, by queueing behind them."""
        for _ in range(_HOPS):
            self._loopback.send(b"")
            self._loopback.recv(1)

    async def wait_for_fast_path(self) -> None:
        """Wait until the hosts reach each other by VXLAN."""
        await self.lab.converged(overlay="fastdp", timeout_s=PATIENCE_S)

    def run(self, node: str, command: str, stdin: str = "") -> str:
        """Run a command on a node. Pod a has the addresses ``$a`` and ``$a6``, and ``$port_a``."""
        command, stdin = (Template(text).substitute(self._variables) for text in (command, stdin))
        return self.lab.namespaces.tool(self.nodes[node].namespace, shlex.split(command), stdin)

    def find_conntrack(self, host: str, plan: Plan) -> str:
        """Return the line of a flow's entry in a host's conntrack table, or ""."""
        port = self.flows[plan].client_port
        lines = self.nodes[host].read("/proc/net/nf_conntrack").splitlines()
        return next((line for line in lines if f" sport={port} " in line), "")

    def is_tracked_from_server(self, host: str, plan: Plan) -> bool:
        """Return whether a host's conntrack has an entry that the flow's server began."""
        entries = self.nodes[host].read("/proc/net/nf_conntrack")
        return str(plan.port) in re.findall(r"(?m)^.*? sport=(\d+) ", entries)

    def count_uncached(self) -> Counter[tuple[str, int]]:
        """Return how many packets have entered a bridge since the last call, by host and flow."""
        found: Counter[tuple[str, int]] = Counter()
        for name, host in self.hosts.items():
            # by netlink: on a slow kernel the flows would expire while nft starts
            for counter, packets in host.call(lambda: list_counters("bridge", "witness")).items():
                found[name, int(counter.removeprefix("flow"))] = packets
        before, self._counted = self._counted, found
        return found - before

    def read_taps(self) -> None:
        """Record the headers of the messages that the taps have."""
        for place, tap in self.taps.items():
            for frame in tap.read():
                if tag := read_tag(frame):
                    self._seen[tag].add(f"at {place}: {describe(frame, self._names)}")

    def empty_taps(self) -> None:
        """Make room in the taps, and forget what they have recorded."""
        self._seen.clear()
        for tap in self.taps.values():
            for _ in tap.read():
                pass

    def collect(self, window: int) -> Outcome:
        """Return what became of the messages of a window."""
        self.read_taps()
        return {
            (plan, direction): Arrivals(
                flow.count_received(window, direction), self._seen[window, plan.number, direction]
            )
            for plan, flow in self.flows.items()
            for direction in (0, 1)
        }


def flush_conntrack(node: Node) -> None:
    """Do what ``conntrack -F`` does."""
    with node.call(lambda: NetlinkSocket(uapi.NETLINK_NETFILTER)) as kernel:
        kernel.request(_DELETE_FLOW, bytes(4), uapi.NLM_F_ACK)


def use_tcx(pod: Container) -> None:
    """Remove the qdisc of an idle pod's port, if the kernel has tcx to hook it instead."""
    host = pod.host
    if host.call(lambda: count_tcx(socket.if_nametoindex(pod.port), egress=False)) is not None:
        host.namespaces.tool(host.namespace, ["tc", "qdisc", "del", "dev", pod.port, "clsact"])


def _open_loopback() -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.settimeout(PATIENCE_S)
    made.bind(("127.0.0.1", 0))
    made.connect(made.getsockname())
    return made


def _counters(plans: Iterable[Plan]) -> str:
    lines = ["add table bridge witness"]
    lines += ["add chain bridge witness entry { type filter hook prerouting priority -400; }"]
    for plan in plans:
        lines.append(f"add counter bridge witness flow{plan.number}")
        for side in ("sport", "dport"):
            match = f"{plan.protocol} {side} {{ {plan.port}, {plan.service_port} }}"
            lines.append(f"add rule bridge witness entry {match} counter name flow{plan.number}")
    return "\n".join(lines) + "\n"


@asynccontextmanager
async def launched(*options: str, plans: Sequence[Plan] = PLANS) -> AsyncIterator[FlowLab]:
    """Run a network by ``weft launch``, which needs no more of nftables than its bridge family."""
    count = len({HOSTS[pod] for plan in plans for pod in (plan.client, plan.server)})
    async with Lab(count, containers=2, underlay=UNDERLAY[:count]) as lab:
        for pod in lab.containers[::3]:  # a and d, so that the flows mix both kinds of hooks
            use_tcx(pod)
        async with anyio.create_task_group() as tasks:
            for host in lab.hosts:
                tasks.start_soon(
                    lambda host=host: host.start_weft(
                        "--no-discovery",
                        *options,
                        peers=lab.targets(host),
                        ready_timeout_s=PATIENCE_S,
                    )
                )
        for host in lab.hosts:
            gateway, gateway6 = f"10.32.{host.index}.254", container_address6(host.index, 254)
            host.ip(f"addr add {gateway}/12 dev weave", f"addr add {gateway6}/64 dev weave nodad")
            for pod in host.containers:
                pod.ip(f"route add default via {gateway}", f"route add default via {gateway6}")
        pods = dict(zip(HOSTS, lab.containers, strict=False))
        with closing(FlowLab(lab, pods, plans)) as network:
            yield network
