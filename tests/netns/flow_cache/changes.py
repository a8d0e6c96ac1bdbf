"""Changes that tests apply while flows run. Each can be made in both networks, and undone."""

from __future__ import annotations

import itertools
import os
import socket
import struct
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

from tests.lab.vlan import load_program
from tests.netns.flow_cache.flows import VXLAN_PORT, Plan
from tests.netns.flow_cache.network import HOSTS, PLANS, FlowLab, flush_conntrack
from tests.netns.stopping import killed, stopped
from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import attribute
from weftnet.linux.packet_filter.revoked_flows import MARK
from weftnet.linux.rtnetlink import Request, RouteSocket

_POLICIES: Final = "/apis/networking.k8s.io/v1/networkpolicies"
_XDP_PROGRAM, _IFLA_XDP = 6, 43
_tables = itertools.count()


class Change:
    """The interface of all changes."""

    #: The flows that have to be replaced when the change is undone.
    spoils: tuple[Plan, ...] = ()

    def apply(self, network: FlowLab) -> None:
        """Make the change."""
        raise NotImplementedError

    def is_applied(self, network: FlowLab) -> bool:
        """Return whether the change has reached the kernel."""
        return True

    def undo(self, network: FlowLab) -> None:
        """Undo the change."""


@dataclass(frozen=True)
class Command(Change):
    """A command on a node, and the one that undoes it."""

    node: str
    command: str
    inverse: str = ""

    def apply(self, network: FlowLab) -> None:
        network.run(self.node, self.command)

    def undo(self, network: FlowLab) -> None:
        if self.inverse:
            network.run(self.node, self.inverse)


def nft(node: str, family: str, hook: str, *rules: str, priority: int = -10) -> Command:
    """Return a new table of nftables with one chain."""
    table = f"table {family} change{next(_tables)}"
    chain = f"chain rules {{ type filter hook {hook} priority {priority}; {'; '.join(rules)}; }}"
    return Command(node, f"nft '{table} {{ {chain}; }}'", f"nft delete {table}")


def iptables(host: str, table: str, rule: str, family: Family = Family.IPV4) -> Command:
    """Return a new rule of legacy iptables; ``rule`` begins with its chain."""
    start = f"{family.nft}tables-legacy --wait -t {table}"
    return Command(host, f"{start} -I {rule}", f"{start} -D {rule}")


def congestion(underlay: Family) -> Command:
    """Return a rule by which the switch marks the datagrams with ECT(0) as congested."""
    if underlay is Family.IPV4:
        return nft(
            "switch", "bridge", "forward", f"udp dport {VXLAN_PORT} ip ecn ect0 ip ecn set ce"
        )
    rule = f"FORWARD -p udp --dport {VXLAN_PORT} -m tos --tos 2/3 -j TOS --or-tos 3"
    return iptables("switch", "mangle", rule, underlay)


def ip(node: str, kind: str, what: str) -> Command:
    """Return a new route, address, neighbour or the like."""
    return Command(node, f"ip {kind} add {what}", f"ip {kind} del {what}")


@dataclass(frozen=True)
class Flush(Change):
    """``conntrack -F`` on a host."""

    host: str
    #: Their next entry may be one from server to client, or one for another endpoint.
    spoils = PLANS

    def apply(self, network: FlowLab) -> None:
        flush_conntrack(network.nodes[self.host])


@dataclass(frozen=True)
class SocketOption(Change):
    """An option of the flow's family at one end of it, which stays until the flow is replaced."""

    plan: Plan
    end: int
    option: int
    value: int | bytes

    def apply(self, network: FlowLab) -> None:
        end = network.flows[self.plan].ends[self.end]
        level = socket.IPPROTO_IP if self.plan.family is Family.IPV4 else socket.IPPROTO_IPV6
        end.setsockopt(level, self.option, self.value)


def traffic_class(plan: Plan, end: int, value: int) -> SocketOption:
    """Return another DSCP and ECN for what one end sends."""
    option = socket.IP_TOS if plan.family is Family.IPV4 else socket.IPV6_TCLASS
    return SocketOption(plan, end, option, value)


def hop_limit(plan: Plan, end: int, value: int) -> SocketOption:
    """Return another TTL or hop limit for what one end sends."""
    option = socket.IP_TTL if plan.family is Family.IPV4 else socket.IPV6_UNICAST_HOPS
    return SocketOption(plan, end, option, value)


@dataclass(frozen=True)
class Sysctl(Change):
    """Settings of a node's kernel, by their path in /proc/sys."""

    node: str
    values: dict[str, int]
    _before: dict[str, str] = field(default_factory=dict)

    def apply(self, network: FlowLab) -> None:
        node = network.nodes[self.node]
        self._before.update({name: node.read(f"/proc/sys/{name}") for name in self.values})
        node.sysctl(self.values)

    def undo(self, network: FlowLab) -> None:
        network.nodes[self.node].sysctl(self._before)


@dataclass(frozen=True)
class Move(Change):
    """A pod's move to another host, with its addresses and sockets."""

    pod: str
    host: str
    spoils = PLANS

    def apply(self, network: FlowLab) -> None:
        self._move(network, HOSTS[self.pod], self.host)

    def undo(self, network: FlowLab) -> None:
        self._move(network, self.host, HOSTS[self.pod])

    def _move(self, network: FlowLab, source: str, target: str) -> None:
        port, host = network.pods[self.pod].port, network.hosts[target]
        network.hosts[source].ip(f"link set {port} netns {host.namespace.net_path}")
        host.ip(f"link set {port} master weave up")


@dataclass(frozen=True)
class PauseRouter(Change):
    """SIGSTOP for a host's router, so that its programs go on whatever else changes."""

    host: str
    _faults: dict[FlowLab, ExitStack] = field(default_factory=dict)
    _fault = staticmethod(stopped)

    def apply(self, network: FlowLab) -> None:
        stack = self._faults[network] = ExitStack()
        stack.enter_context(self._fault(network.hosts[self.host], "router"))

    def undo(self, network: FlowLab) -> None:
        self._faults.pop(network).close()


class KillRouter(PauseRouter):
    """``kill -9`` of a host's router. No other one starts until the change is undone."""

    _fault = staticmethod(killed)


@dataclass(frozen=True)
class DropByXdp(Change):
    """A program in the driver of a pod's interface that drops the flows' messages.

    ARP and NDP pass: neighbour entries would fail at another random time in each network.
    """

    pod: str
    spoils = PLANS

    def apply(self, network: FlowLab) -> None:
        instructions = (
            (0x61, 0x12, 0, 0),  # r2 = data
            (0x61, 0x13, 4, 0),  # r3 = data_end
            (0x07, 0x02, 0, 200),  # r2 += 200, longer than ARP and NDP, shorter than a message
            (0xB7, 0x00, 0, 2),  # r0 = XDP_PASS
            (0x2D, 0x32, 1, 0),  # if r2 > r3, skip one
            (0xB7, 0x00, 0, 1),  # r0 = XDP_DROP
            (0x95, 0x00, 0, 0),  # return r0
        )
        code = b"".join(struct.pack("<BBhi", *each) for each in instructions)
        program = load_program(code, _XDP_PROGRAM)

        def attach() -> None:
            link = struct.pack("=4xi8x", socket.if_nametoindex("eth0"))
            with RouteSocket() as netlink:
                netlink.one(
                    Request(
                        uapi.RTM_NEWLINK, link + attribute(_IFLA_XDP, attribute(1, program)), ""
                    )
                )

        network.pods[self.pod].call(attach)
        os.close(program)

    def undo(self, network: FlowLab) -> None:
        network.run(self.pod, "ip link set eth0 xdp off")


@dataclass(frozen=True)
class Policy(Change):
    """A NetworkPolicy that denies the port of a UDP flow and ``also``, at its server or client."""

    plan: Plan
    also: Plan
    is_egress: bool

    @property
    def _pod(self) -> str:
        return self.plan.client if self.is_egress else self.plan.server

    def apply(self, network: FlowLab) -> None:
        assert network.api is not None
        allowed = [plan for plan in PLANS if plan not in (self.plan, self.also)]
        ports = [{"protocol": plan.protocol.upper(), "port": plan.port} for plan in allowed]
        direction = "Egress" if self.is_egress else "Ingress"
        spec = {
            "podSelector": {"matchLabels": {"app": self._pod}},
            "policyTypes": [direction],
            direction.lower(): [{"ports": ports}],
        }
        meta = {"name": "change", "namespace": "default"}
        network.api.collections[_POLICIES].put({"metadata": meta, "spec": spec})

    def is_applied(self, network: FlowLab) -> bool:
        return f" mark={MARK} " in network.find_conntrack(HOSTS[self._pod], self.plan)

    def undo(self, network: FlowLab) -> None:
        assert network.api is not None
        network.api.collections[_POLICIES].remove("default/change")
