"""Tests of egress rules with domain names on a whole node, with resolvers and servers in pods.

All of 198.18.0.0/16 is routed to the pod "world". A name such as ``7.a.example`` has the address
198.18.0.7. A probe is one datagram, so it shows whether an address is allowed at that very moment.
"""

from __future__ import annotations

import os
import signal
import socket
import socketserver
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import anyio
import dns.message
import pytest

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, SLICES, SYSTEM_SERVICES
from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.stopping import stopped
from tests.netns.support import http_get, netns
from tests.policy.domains.packets import framed, response
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.conntrack import delete_address_flows
from weftnet.policy.domains.interception import BYTES_BURST
from weftnet.policy.domains.resolvers import NODE_LOCAL
from weftnet.policy.domains.service import read_usage

pytestmark = netns()

SERVICE = "10.96.0.10"
CONFIGURED, FOREIGN = "198.18.53.1", "198.18.53.2"
PORT = 7
POLICY = {
    "metadata": {"name": "names"},
    "spec": {
        "tier": "Admin",
        "priority": 1,
        "subject": {"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}},
        "egress": [
            {"action": "Accept", "to": [{"domainNames": ["*.a.example"]}]},
            {
                "action": "Accept",
                "to": [{"networks": ["0.0.0.0/0"]}],
                "protocols": [
                    {each: {"destinationPort": {"number": 53}}} for each in ("udp", "tcp")
                ],
            },
            {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
        ],
    },
}
#: As kube-proxy translates a Service, and as node-local DNS turns conntrack off.
HOST_RULES = """
table ip lab {{
    chain services {{ type nat hook prerouting priority -100; ip daddr {service} dnat to {pod}; }}
    chain arriving {{ type filter hook prerouting priority raw; ip daddr {local} notrack; }}
    chain leaving {{ type filter hook output priority raw; ip saddr {local} notrack; }}
}}
"""


def address_of(name: str) -> str:
    return f"198.18.0.{name.partition('.')[0]}"


def answer(query: bytes) -> bytes:
    """Respond with an alias and an address; for a large name with more than the MTU holds."""
    name = dns.message.from_wire(query).question[0].name.to_text()
    others = (f"198.18.1.{number}" for number in range(200 if "large" in name else 0))
    addresses = (f"cdn.example. 5 A {each}" for each in (*others, address_of(name)))
    made = response(name, f"{name} 5 CNAME cdn.example.", *addresses).to_wire(max_size=65535)
    return query[:2] + made[2:]


class OverUdp(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(answer(self.rfile.read()))


class OverTcp(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self) -> None:
        made = framed(answer(self.rfile.read(int.from_bytes(self.rfile.read(2), "big"))))
        for part in (made[:1], made[1:20], made[20:]):
            self.wfile.write(part)


@contextmanager
def resolver(path: str, address: str) -> Iterator[socketserver.UDPServer]:
    """Serve DNS at an address of the namespace with this path."""
    with Netns.open(path) as inside, ExitStack() as stack:
        servers = inside.run(
            lambda: (
                socketserver.UDPServer((address, 53), OverUdp),
                socketserver.TCPServer((address, 53), OverTcp),
            )
        )
        for server in servers:
            stack.enter_context(server)
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
        yield servers[0]


def open_socket(pod: Pod, kind: int = socket.SOCK_DGRAM) -> socket.socket:
    with Netns.open(pod.netns) as inside:
        return inside.run(lambda: socket.socket(type=kind))


class DnsLab:
    """One node with the cluster's DNS, other resolvers, and the pod "world"."""

    def __init__(self, cluster: Cluster, host: Host, stack: ExitStack) -> None:
        self.cluster, self.host, self.stack = cluster, host, stack
        self.addresses: dict[str, str] = {}
        self.servers: dict[str, socketserver.UDPServer] = {}
        world = self.start("default", "world")
        world.run("ip", "route", "add", "local", "198.18.0.0/16", "dev", "lo")
        self.sink = stack.enter_context(open_socket(world))
        self.sink.bind(("", PORT))
        self.sink.settimeout(0.3)
        coredns = self.start("kube-system", "coredns")
        stack.enter_context(resolver(coredns.netns, self.addresses["coredns"]))

    def start(self, namespace: str, name: str, address: str = "") -> Pod:
        meta = {"name": name, "namespace": namespace, "uid": f"uid-of-{name}"}
        spec = {"nodeName": self.host.name}
        self.cluster.api.collections[PODS].put({"metadata": meta, "spec": spec})
        pod = Pod(name)
        self.stack.callback(pod.close)
        pod.run("ip", "link", "set", "lo", "up")
        args = f"IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}"
        args += f";K8S_POD_UID={meta['uid']}" + (f";IP={address}" if address else "")
        found = self.cluster.call(self.host, "ADD", pod, args=args).result
        self.addresses[name] = found["ips"][0]["address"].partition("/")[0]
        return pod

    async def connect(self) -> None:
        """Add the routes, the Service, and the other resolvers."""
        host, coredns = self.host, self.addresses["coredns"]
        await host.run("sysctl", "-w", "net.ipv4.ip_forward=1")
        await host.run("ip", "route", "add", "198.18.0.0/16", "via", self.addresses["world"])
        for address in (NODE_LOCAL, CONFIGURED, FOREIGN):
            await host.run("ip", "address", "add", f"{address}/32", "dev", "lo")
            serving = resolver(host.namespace.net_path, address)
            self.servers[address] = self.stack.enter_context(serving)
        rules = HOST_RULES.format(service=SERVICE, pod=coredns, local=NODE_LOCAL)
        await host.run("nft", "-f", "-", stdin=rules.encode())
        meta, ports = {"name": "kube-dns", "namespace": "kube-system"}, [{"port": 53}]
        collections = self.cluster.api.collections
        collections[SYSTEM_SERVICES].put(
            {"metadata": meta, "spec": {"clusterIP": SERVICE, "ports": ports}}
        )
        labelled = meta | {"labels": {"kubernetes.io/service-name": "kube-dns"}}
        endpoints = [{"addresses": [coredns]}]
        collections[SLICES].put({"metadata": labelled, "ports": ports, "endpoints": endpoints})

    def reaches(self, pod: Pod, name: str, server: str = "", *, tcp: bool = False) -> bool:
        """Probe a name's address; with ``server``, immediately after resolving the name there."""
        query, kind = (
            dns.message.make_query(name, "A"),
            socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM,
        )
        with open_socket(pod) as probe, open_socket(pod, kind) as asker:
            asker.settimeout(5)
            if server:
                asker.connect((server, 53))
                asker.send(query.to_wire(prepend_length=tcp))
                received = asker.recv(65535)
                while tcp and len(received) < max(3, 2 + int.from_bytes(received[:2], "big")):
                    received += asker.recv(65535)
                assert socket.inet_aton(address_of(name)) in received
            probe.sendto(name.encode(), (address_of(name), PORT))
        with suppress(TimeoutError):
            return self.sink.recv(99) == name.encode()
        return False

    def resolves(self, pod: Pod, name: str, timeout_s: float = 0.3) -> bool:
        with open_socket(pod) as asker, suppress(TimeoutError):
            asker.settimeout(timeout_s)
            asker.sendto(dns.message.make_query(name, "A").to_wire(), (SERVICE, 53))
            return bool(asker.recv(999))
        return False

    async def metric(self, name: str) -> float:
        lines = (await http_get(self.host, "/metrics")).splitlines()
        return next(float(each.split()[-1]) for each in lines if each.startswith(name))


@asynccontextmanager
async def _scene(tmp_path: Path, code: Path | None = None) -> AsyncIterator[DnsLab]:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        host.code = code
        with Cluster(lab, tmp_path) as cluster, ExitStack() as stack:
            for name in ("shop", "default"):
                cluster.api.collections[NAMESPACES].put({"metadata": {"name": name}})
            cluster.api.collections[CLUSTER_POLICIES].put(POLICY)
            cluster.join(host)
            cluster.start(host, POLICY_RESOLVERS=CONFIGURED)
            await cluster.serving(host)
            scene = DnsLab(cluster, host, stack)
            await scene.connect()
            yield scene


@pytest.mark.smoke
async def test_a_response_allows_its_address(tmp_path: Path) -> None:
    async with _scene(tmp_path) as scene:
        web = scene.start("shop", "web")
        assert not scene.reaches(web, "1.a.example")
        assert scene.reaches(web, "1.a.example", CONFIGURED)
        assert not scene.reaches(web, "2.b.example", CONFIGURED)


@pytest.mark.alone
async def test_pods_reach_what_they_have_resolved(tmp_path: Path) -> None:
    async with _scene(tmp_path) as scene:
        web, job = scene.start("shop", "web"), scene.start("shop", "job")
        await _check_resolvers(scene, web, job)
        await _check_use(scene, job)
        await _check_limits(scene, web, job)
        await _check_outages(scene, web)
        await _check_ends(scene, web)


@pytest.mark.alone
async def test_no_response_passes_unread_in_an_update_and_its_rollback(tmp_path: Path) -> None:
    released = await built(PREVIOUS)
    async with _scene(tmp_path, released) as scene:
        host, web = scene.host, scene.start("shop", "web")
        names, held = (f"{number}.a.example" for number in range(2, 255)), ["1.a.example"]
        assert scene.reaches(web, held[0], SERVICE)
        for step, host.code in enumerate((None, released)):
            old, ready = host.weft, Path(host.state_prefix).parent / f"standby{step}"
            assert old is not None
            scene.cluster.start(host, "--standby", f"--ready-file={ready}")
            await until((host.run_path / ready.name).exists, "a standby waits", timeout_s=60)
            os.kill(old.pid, signal.SIGTERM)
            after_end = 0
            while after_end < 10:
                assert scene.resolves(web, "1.shop.svc.cluster.local", 5)
                if scene.resolves(web, name := next(names), 0.2):
                    held.append(name)
                    after_end += old.returncode is not None
                await anyio.sleep(0.1)
            assert [each for each in held if not scene.reaches(web, each)] == []
            assert scene.reaches(web, next(names), SERVICE)
            assert scene.reaches(web, next(names), SERVICE, tcp=True)


async def _check_use(scene: DnsLab, job: Pod) -> None:
    pod, used, unused = scene.addresses["job"], address_of("40"), address_of("41")
    assert scene.reaches(job, "40.a.example", SERVICE)
    assert scene.resolves(job, "41.a.example", 5)
    with Netns.open(scene.host.namespace.net_path) as host:

        def usage() -> set[str]:
            return {
                to for by, to in host.run(lambda: read_usage([pod], [used, unused])) if by == pod
            }

        assert host.run(lambda: delete_address_flows([pod]))
        assert usage() == {used}
        assert scene.reaches(job, "40.a.example")
        await scene.host.run("nft", "flush", "set", "inet", "weave_npc", "used")
        assert usage() == {used}


async def _check_resolvers(scene: DnsLab, web: Pod, job: Pod) -> None:
    assert scene.reaches(web, "1.a.example", SERVICE)
    assert not scene.reaches(job, "1.a.example")
    assert not scene.reaches(web, "2.b.example", SERVICE)
    servers = (SERVICE, scene.addresses["coredns"], NODE_LOCAL, CONFIGURED)
    cases = [(server, tcp, size) for server in servers for tcp in (False, True) for size in "sl"]
    for number, (server, tcp, size) in enumerate(cases, 10):
        name = f"{number}.{'large' if size == 'l' else 'small'}.a.example"
        assert scene.reaches(web, name, server, tcp=tcp), (server, tcp, name)

    # neither another resolver's responses reach the node, nor those to a pod without such rules
    await anyio.sleep(0.1)  # the last TCP connection ends
    read = await scene.metric('weft_policy_dns_packets_total{result="read"}')
    assert not scene.reaches(web, "3.a.example", FOREIGN)
    assert scene.reaches(scene.start("default", "free"), "3.a.example", SERVICE)
    # a response from another pod, which the policies let in
    with open_socket(scene.start("default", "friend")) as sender:
        sender.bind(("", 53))
        forged = answer(dns.message.make_query("3.a.example", "A").to_wire())
        sender.sendto(forged, (scene.addresses["web"], 4000))
    assert not scene.reaches(web, "3.a.example")
    assert await scene.metric('weft_policy_dns_packets_total{result="read"}') == read > 0

    for address, lines in (
        ("198.18.0.1", ("7: allowed", "shop/web has resolved 1.a.example to 198.18.0.1")),
        ("198.18.0.3", ("7: denied", "shop/web has resolved no allowed domain name")),
    ):
        asked = f"/policy/explain?source=shop/web&destination={address}&port={PORT}"
        said = await http_get(scene.host, asked)
        assert all(line in said for line in lines), said
        assert "has not looked up" not in said


async def _check_limits(scene: DnsLab, web: Pod, job: Pod) -> None:
    def flood(name: str) -> None:
        made = answer(dns.message.make_query(name, "A").to_wire())
        server = scene.servers[NODE_LOCAL].socket
        for _ in range(4 * BYTES_BURST // len(made)):
            with suppress(PermissionError):  # the packet filter has dropped it
                server.sendto(made, (scene.addresses["job"], 4000))

    flood("4.large.b.example")
    assert scene.reaches(job, "4.a.example", SERVICE)
    flood("4.large.a.example")
    assert scene.resolves(job, "4.b.example", 5)
    assert scene.reaches(web, "5.a.example", SERVICE)

    async def is_counted() -> bool:
        return await scene.metric('weft_policy_dns_packets_total{result="over_limit"}') > 0

    await until(is_counted, "the node has read the counter", poll_s=0.5)


async def _check_outages(scene: DnsLab, web: Pod) -> None:
    host = scene.host
    await host.run("nft", "delete", "table", "inet", "weave_npc")
    await until(lambda: not scene.reaches(web, "6.a.example"), "the rules are restored")
    assert scene.reaches(web, "1.a.example")

    assert scene.reaches(web, "7.a.example", SERVICE)
    kept = scene.stack.enter_context(open_socket(web, socket.SOCK_STREAM))
    kept.settimeout(5)
    kept.connect((SERVICE, 53))
    with stopped(host, "control", then=signal.SIGKILL):
        assert not scene.resolves(web, "8.a.example")
        assert scene.resolves(web, "8.b.example", 5)

    def learns_again() -> bool:
        assert scene.reaches(web, "7.a.example")
        assert scene.resolves(web, "9.b.example", 5)
        return scene.resolves(web, "9.a.example")

    await until(learns_again, "another control runs")
    assert scene.reaches(web, "9.a.example")
    with kept, pytest.raises(ConnectionResetError):
        _ask(kept, "8.a.example")
    assert scene.reaches(web, "7.a.example")
    assert not scene.reaches(web, "8.a.example")


def _ask(stream: socket.socket, name: str) -> bytes:
    stream.send(dns.message.make_query(name, "A").to_wire(prepend_length=True))
    return stream.recv(999)


async def _check_ends(scene: DnsLab, web: Pod) -> None:
    cluster, host = scene.cluster, scene.host
    cluster.call(host, "DEL", web)
    heir = scene.start("shop", "heir", scene.addresses["web"])
    assert scene.addresses["heir"] == scene.addresses["web"]
    assert not scene.reaches(heir, "1.a.example")
    assert scene.reaches(heir, "1.a.example", SERVICE)

    async def is_not_diverted() -> bool:
        tables = (await host.run("nft", "list", "tables")).stdout
        return "weave_npc" not in tables and "weave-domain" not in tables

    cluster.api.collections[CLUSTER_POLICIES].remove("names")
    await until(is_not_diverted, "all tables of policies are gone")
    assert scene.reaches(heir, "2.b.example", SERVICE)
