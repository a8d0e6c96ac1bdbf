"""Checks of network policy behind Services as kube-proxy's mode ``ipvs`` makes them.

A Service's address is on a dummy device of each host. IPVS takes its packets from the input hook
and sends them through the output hook, so on the client's host they never pass ``forward``.
Pods a and b are on one host, c and d on the other.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any, Final

from tests.cluster.server import POLICIES
from tests.netns.flow_cache.flows import Flow, Plan
from tests.netns.flow_cache.network import FlowLab
from tests.netns.flow_cache.pair import FOLLOWS_S, ComparedTraffic, find_broken
from tests.vm.probes import PORT, address_of, expect, source_seen
from tests.waiting import until
from weftnet.base.ip import Family, join_host_port

_DEVICE: Final = "kube-ipvs0"
_SERVICE_PORT: Final = 80


def _cluster_ip(pod: str, family: Family) -> str:
    """Return the address of the Service whose endpoint is this pod."""
    return f"10.97.0.{ord(pod)}" if family is Family.IPV4 else f"fd97::{pod}"


def add_services(network: FlowLab) -> None:
    """Give each pod a Service, with ports for probes and for the network's flows."""
    ends = [(pod, family) for pod in network.pods for family in Family]
    ports = [(*end, "tcp", _SERVICE_PORT, PORT) for end in ends]
    ports += [(p.server, p.family, p.protocol, p.service_port, p.port) for p in network.flows]
    rules = ""
    for pod, family, protocol, port, target in ports:
        service = f"--{protocol}-service {join_host_port(_cluster_ip(pod, family), port)}"
        endpoint = join_host_port(address_of(network.pods[pod], family), target)
        rules += f"-A {service} -s rr\n-a {service} -r {endpoint} -m\n"
    for host in network.lab.hosts:
        addresses = (f"addr add {_cluster_ip(*end)} dev {_DEVICE}" for end in ends)
        host.ip(f"link add {_DEVICE} type dummy", *addresses)
        network.run(host.name, "ipvsadm --restore", rules)
        host.sysctl({"net/ipv4/vs/conntrack": 1, "net/ipv4/vs/conn_reuse_mode": 0})


def _connect(network: FlowLab, client: str, server: str, family: Family) -> str | None:
    address = _cluster_ip(server, family)
    return source_seen(network.nodes[client], network.pods[server], address, _SERVICE_PORT)


def _apps(pods: Iterable[str]) -> dict[str, Any]:
    return {
        "podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": [*pods]}]}
    }


@contextmanager
def _policy(network: FlowLab, pod: str, direction: str, peers: str) -> Iterator[None]:
    """Allow a pod only ``peers``, at the probes' target port, in one direction."""
    assert network.api is not None
    rule = {"from" if direction == "Ingress" else "to": [_apps(peers)], "ports": [{"port": PORT}]}
    spec = _apps(pod) | {"policyTypes": [direction], direction.lower(): [rule]}
    policies = network.api.collections[POLICIES]
    policies.put({"metadata": {"name": "ipvs", "namespace": "default"}, "spec": spec})
    try:
        yield
    finally:
        policies.remove("default/ipvs")


@asynccontextmanager
async def _enforced(network: FlowLab, direction: str, peer: str) -> AsyncIterator[None]:
    """Allow pod a only one peer. The waits observe connections with d that use no Service."""
    client, server = (network.pods[name] for name in ("da" if direction == "Ingress" else "ad"))
    try:
        with _policy(network, "a", direction, peer):
            await until(lambda: not source_seen(client, server, server.ipv4), "a is isolated")
            yield
    finally:
        await until(lambda: source_seen(client, server, server.ipv4), "the policy is gone")


async def ipvs_keeps_the_source(traffic: ComparedTraffic, family: Family) -> None:
    """Connect to a local and a remote endpoint, without a policy."""
    network = traffic.cached
    for server in "bc":
        expect(_connect(network, "a", server, family), address_of(network.pods["a"], family))


async def ipvs_obeys_ingress_policy(traffic: ComparedTraffic, family: Family) -> None:
    """Allow the local client and deny the remote one, then the reverse."""
    network = traffic.cached
    for allowed in "bc":
        async with _enforced(network, "Ingress", allowed):
            expect([each for each in "bc" if _connect(network, each, "a", family)], [allowed])


async def ipvs_obeys_egress_policy(traffic: ComparedTraffic, family: Family) -> None:
    """Allow the local endpoint and deny the remote one, then the reverse."""
    network = traffic.cached
    for allowed in "bc":
        async with _enforced(network, "Egress", allowed):
            expect([each for each in "bc" if _connect(network, "a", each, family)], [allowed])


async def ipvs_opens_no_port_of_the_host(traffic: ComparedTraffic, family: Family) -> None:
    """Connect to a port that no Service has, where the host listens; with --policy-own-node."""
    network = traffic.cached
    probe = network.pods["a"], network.hosts["h1"], _cluster_ip("b", family)
    assert source_seen(*probe), "the host is unreachable without a policy"
    async with _enforced(network, "Egress", "b"):
        expect(source_seen(*probe), None)


@contextmanager
def _flows_through_ipvs(traffic: ComparedTraffic) -> Iterator[set[Plan]]:
    """Replace the network's flows by those of pod a, each through its server's Service."""
    network, usual = traffic.cached, traffic.cached.flows
    network.flows = {}
    for plan, flow in usual.items():
        flow.close()
        if plan.client == "a":
            other = replace(plan, service=_cluster_ip(plan.server, plan.family))
            network.flows[other] = Flow(other, network.pods["a"], network.pods[plan.server])
    try:
        traffic.reopen(network.flows)
        yield set(network.flows)
    finally:
        for flow in network.flows.values():
            flow.close()
        network.flows = usual
        traffic.reopen(usual)


async def ipvs_flows_are_cached_until_denied(traffic: ComparedTraffic) -> None:
    """Deny running flows at their client."""
    with _flows_through_ipvs(traffic) as plans:
        traffic.warm_up()
        with _policy(traffic.cached, "a", "Egress", "d"):
            traffic.run_until(lambda: find_broken(*traffic.observe()) == plans, "the flows end")
            traffic.run(FOLLOWS_S)
            (outcome,) = traffic.observe()
            expect([key for key, arrivals in outcome.items() if arrivals.count], [])
