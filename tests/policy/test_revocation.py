"""Tests that established connections end when policies no longer allow them.

The sockets, the bridge and NAT are real.
"""

from __future__ import annotations

import select
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import anyio
import pytest
from msgspec.structs import replace

from tests.cni.calls.runtime import Pod as Sandbox
from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.chance import both, mapped
from tests.policy.kernel import transact
from tests.policy.wire import Probe, RealPodBridge, Station, packet
from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.firewall.ruleset import table as host_table
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.revoked_flows import Changes
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.revocation import FlowJudge, Revoker
from weftnet.policy.rules.addresses import number_of
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.modes import Modes

A, B, C, HOST, SERVICE = "10.32.0.1", "10.32.0.2", "10.32.0.3", "10.32.0.254", "10.96.0.1"
OUTSIDE = "192.0.2.9"


def only_c_to_b(protocol: str) -> str:
    ports = "" if protocol == "ICMP" else f"ports: [{{protocol: {protocol}, port: 80}}]"
    return policy(f"""
    podSelector: {{matchLabels: {{pod: b}}}}
    ingress:
    - from: [{{podSelector: {{matchLabels: {{pod: c}}}}}}]
      {ports}
    """)


ONLY_C_TO_B = only_c_to_b("TCP")
NOTHING_FROM_A = policy("{podSelector: {matchLabels: {pod: a}}, policyTypes: [Egress]}")


class Enforced:
    """The pods x/a, x/b and x/c under the policies of a text."""

    def __init__(self, text: str, local: tuple[str, ...] = (A, B, C), **modes: bool) -> None:
        world = ClusterFromYaml(text)
        self.written = Rules.of(world.read.policies, world.namespaces, modes=Modes(**modes))
        self.local = [LocalPod(each, both(each)) for each in local]
        self.node_addresses = ()
        self.is_partial = False
        self.unreported: set[str] = set()
        self.lock = threading.Lock()
        self._pods = {one: pod for pod in world.pods.values() for one in both(*pod.addresses)}

    def pod_at(self, address: str) -> Pod | None:
        return None if address in self.unreported else self._pods.get(address)

    def lacks_addresses(self) -> bool:
        return bool(self.unreported)


def is_revoked(
    enforced: Enforced, client: str, server: str, port: int = 80, changed: Any = None
) -> bool | None:
    judge = FlowJudge(enforced, changed, {HOST})
    return judge.is_revoked(socket.inet_aton(client), socket.inet_aton(server), 6, port)


def test_a_node_judges_only_its_own_pods_and_only_what_changed() -> None:
    assert is_revoked(Enforced(ONLY_C_TO_B, (B,)), A, B)
    assert not is_revoked(Enforced(ONLY_C_TO_B, (A,)), A, B)
    assert is_revoked(Enforced(NOTHING_FROM_A, (A,)), A, B)
    assert not is_revoked(Enforced(NOTHING_FROM_A, (B,)), A, B)
    assert is_revoked(Enforced(ONLY_C_TO_B, (B,)), A, B, changed={A})
    assert is_revoked(Enforced(ONLY_C_TO_B, (B,)), A, B, changed={C}) is None


def test_a_sweep_ends_nothing_that_a_later_round_has_allowed() -> None:
    enforced = Enforced(ONLY_C_TO_B)
    judge = FlowJudge(enforced, None, ())
    flow = socket.inet_aton(A), socket.inet_aton(B), socket.IPPROTO_TCP, 80
    assert judge.is_revoked(*flow)
    enforced.written = Enforced("").written
    assert not judge.is_revoked(*flow)


def test_a_peer_that_is_not_listed_yet_keeps_its_connection() -> None:
    enforced = Enforced(ONLY_C_TO_B)
    assert is_revoked(enforced, "10.32.7.7", B)
    enforced.is_partial = True
    pod_range = number_of(A), number_of("10.47.255.254")
    enforced.written = replace(enforced.written, pod_ranges=(pod_range,))
    assert is_revoked(enforced, OUTSIDE, B)
    assert is_revoked(enforced, "10.32.7.7", B) is None
    assert is_revoked(enforced, A, B)


def test_the_modes_count() -> None:
    assert not is_revoked(Enforced(ONLY_C_TO_B, audit=True), A, B)
    assert not is_revoked(Enforced(ONLY_C_TO_B, own_node=True), HOST, B)
    assert not is_revoked(Enforced(NOTHING_FROM_A), A, HOST)
    assert is_revoked(Enforced(NOTHING_FROM_A, own_node=True), A, HOST)


def test_a_connection_that_a_domain_name_may_have_allowed_stays() -> None:
    spec = """
    subject: {namespaces: {}}
    egress:
    - action: Accept
      to: [{domainNames: ["*.example.com"]}]
      protocols: [{tcp: {destinationPort: {number: 443}}}]
    """
    enforced = Enforced(NOTHING_FROM_A + cluster_policy(spec))
    assert not is_revoked(enforced, A, OUTSIDE, 443)
    assert is_revoked(enforced, A, OUTSIDE, 80)


class Pods:
    """Three pods on a bridge. The Service leads to B."""

    def __init__(self, held: ExitStack) -> None:
        self._held = held
        self._sandboxes = {each: held.enter_context(closing(Sandbox(each))) for each in (A, B, C)}
        sh(
            "sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1"
            " net.bridge.bridge-nf-call-ip6tables=1;"
            f"ip link add weave up type bridge; ip addr add {HOST}/24 dev weave;"
            f"ip addr add {mapped(HOST)}/64 dev weave nodad;"
            "nft 'add table ip proxy; add chain ip proxy c { type nat hook prerouting priority 0; }"
            f"; add rule ip proxy c ip daddr {SERVICE} dnat to {B}'"
        )
        for number, (address, sandbox) in enumerate(self._sandboxes.items()):
            sh(f"ip link add v{number} up master weave type veth peer eth0 netns {sandbox.netns}")
            commands = f"ip addr add {address}/24 dev eth0; ip link set eth0 up"
            sandbox.run("sh", "-c", f"{commands}; ip route add default via {HOST}")
            sandbox.run("ip", "addr", "add", f"{mapped(address)}/64", "dev", "eth0", "nodad")
        for family in Family:
            transact(host_table(HostRules(has_prefix=True, revoked_flows=True), family).replace())

    def open_netns(self, address: str) -> Netns:
        return Netns.open(
            next(one for at, one in self._sandboxes.items() if address in both(at)).netns
        )

    def open_socket(self, address: str, *kind: Any) -> socket.socket:
        with self.open_netns(address) as netns:
            made = self._held.enter_context(netns.run(lambda: socket.socket(*kind)))
        made.settimeout(10)
        return made

    def connect(
        self, client: str, target: str, listener: socket.socket
    ) -> tuple[socket.socket, socket.socket]:
        near = self.open_socket(client, Family.of(target).af)
        near.connect((target, 80))
        far = self._held.enter_context(listener.accept()[0])
        far.settimeout(10)
        return near, far

    def listen(self, family: int = socket.AF_INET) -> socket.socket:
        listener = self.open_socket(B, family)
        listener.bind(("", 80))
        listener.listen()
        return listener

    def sweep(self, text: str, *, aborts: tuple[str, ...] = ()) -> Changes:
        """Sweep under these policies; sockets can be aborted only in the pods ``aborts``."""
        revoker = Revoker(
            Enforced(text), lambda pod: self.open_netns(pod) if pod in aborts else None
        )
        return revoker.sweep(None)


@contextmanager
def three_pods() -> Iterator[Pods]:
    with ExitStack() as held:
        yield Pods(held)


def works(sender: socket.socket, receiver: socket.socket) -> bool:
    sender.send(b"data")
    return receiver.recv(9) == b"data"


def has_nothing(receiver: socket.socket) -> bool:
    receiver.setblocking(False)
    try:
        return not receiver.recv(99)
    except BlockingIOError:
        return True


@in_new_netns
def test_whichever_end_sends_next_is_reset() -> None:
    with three_pods() as pods:
        listener = pods.listen()
        allowed = pods.connect(C, SERVICE, listener)
        pairs = [
            pods.connect(A, to, listener)[::direction]
            for to in (B, SERVICE)
            for direction in (1, -1)
        ]
        assert pods.sweep(ONLY_C_TO_B) == Changes(revoked=4)
        assert pods.sweep(ONLY_C_TO_B) == Changes()
        for sender, receiver in pairs:
            sender.send(b"data")
            with pytest.raises(ConnectionResetError):
                sender.recv(9)
            assert has_nothing(receiver)
        assert works(*allowed)
        assert works(*reversed(allowed))


@pytest.mark.parametrize(("local", "family"), [(A, socket.AF_INET), (B, socket.AF_INET6)])
@in_new_netns
def test_both_ends_of_an_idle_connection_notice(local: str, family: int) -> None:
    with three_pods() as pods:
        listener = pods.listen(family)
        ends = [*pods.connect(A, SERVICE, listener), *pods.connect(A, B, listener)]
        for each in pods.connect(A, B, listener):  # its entry outlives it
            each.close()
        pods.sweep(NOTHING_FROM_A, aborts=(local,))
        for each in ends:
            with pytest.raises((ConnectionAbortedError, ConnectionResetError)):
                each.recv(9)
        assert works(*pods.connect(C, B, listener))


@pytest.mark.parametrize("is_early", [True, False])
@in_new_netns
def test_after_a_start_a_pods_address_is_awaited_but_not_for_ever(is_early: bool) -> None:
    enforced = Enforced(ONLY_C_TO_B, (B,))
    enforced.written = replace(enforced.written, pod_ranges=((number_of(A), number_of(HOST)),))
    enforced.unreported = {C}

    async def ended(end: socket.socket) -> None:
        await until(lambda: bool(select.select([end], [], [], 0)[0]), "the connection ends")

    async def restart(pods: Pods) -> None:
        listener = pods.listen()
        denied, allowed = (pods.connect(each, B, listener) for each in (A, C))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(Revoker(enforced, pods.open_netns, 600 if is_early else 0.5).run)
            await ended(denied[1])
            if is_early:
                await ended(pods.connect(A, B, listener)[1])  # so the first sweep is complete
                assert works(*allowed)
            else:
                await ended(allowed[1])
            tasks.cancel_scope.cancel()

    with three_pods() as pods:
        anyio.run(restart, pods)


@in_new_netns
def test_ipv6_connections_end() -> None:
    with three_pods() as pods:
        listener = pods.listen(socket.AF_INET6)
        allowed, idle = (pods.connect(each, mapped(B), listener) for each in (C, A))
        assert pods.sweep(ONLY_C_TO_B, aborts=(mapped(A),)) == Changes(revoked=1)
        for each in idle:
            with pytest.raises((ConnectionAbortedError, ConnectionResetError)):
                each.recv(9)
        assert works(*allowed)
        pairs = [pods.connect(A, mapped(B), listener)[::direction] for direction in (1, -1)]
        assert pods.sweep(ONLY_C_TO_B) == Changes(revoked=2)
        for sender, _ in pairs:
            sender.send(b"data")
            with pytest.raises(ConnectionResetError):
                sender.recv(9)
        client, server = (pods.open_socket(at, socket.AF_INET6, socket.SOCK_DGRAM) for at in (A, B))
        server.bind(("", 80))
        client.connect((mapped(B), 80))
        assert works(client, server)
        assert pods.sweep(ONLY_C_TO_B) == Changes(revoked=1)
        client.send(b"data")
        with pytest.raises(ConnectionRefusedError):
            client.recv(9)
        assert has_nothing(server)
        server.settimeout(10)
        assert pods.sweep("").restored >= 1
        assert works(client, server)


@in_new_netns
def test_udp_ends_in_both_directions_until_it_is_allowed_again() -> None:
    with three_pods() as pods:
        client, server = (
            pods.open_socket(each, socket.AF_INET, socket.SOCK_DGRAM) for each in (A, B)
        )
        server.bind(("", 80))
        client.connect((SERVICE, 80))
        client.send(b"query")
        server.connect(server.recvfrom(9)[1])
        assert pods.sweep(ONLY_C_TO_B) == Changes(revoked=1)
        for sender, receiver in ((server, client), (client, server)):
            sender.send(b"data")
            with pytest.raises(ConnectionRefusedError):
                sender.recv(9)
            assert has_nothing(receiver)
            receiver.settimeout(10)
        assert pods.sweep("") == Changes(restored=1)
        assert works(client, server)
        assert pods.sweep(ONLY_C_TO_B) == Changes(revoked=1), "its timeout is fixed already"


@pytest.mark.parametrize("family", Family)
@pytest.mark.parametrize("first_sender", ["client", "server", "nobody"])
@in_new_netns
def test_connections_that_conntrack_has_missed(family: Family, first_sender: str) -> None:
    """The server may open no connection, so a reversed entry would end the allowed ones."""
    no_egress = policy("{podSelector: {matchLabels: {pod: b}}, policyTypes: [Egress]}")
    text = "".join(
        each.replace("name: p,", f"name: p{at},")
        for at, each in enumerate((ONLY_C_TO_B, only_c_to_b("UDP"), no_egress))
    )
    target = B if family is Family.IPV4 else mapped(B)

    def datagrams(client: str) -> tuple[socket.socket, socket.socket]:
        near, far = (pods.open_socket(at, family.af, socket.SOCK_DGRAM) for at in (client, B))
        far.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        far.bind(("", 80))
        near.connect((target, 80))
        far.connect(near.getsockname())
        return near, far

    with three_pods() as pods:
        sh("nft flush ruleset")
        listener = pods.listen(socket.AF_INET6)
        allowed, denied = ([pods.connect(at, target, listener), datagrams(at)] for at in (C, A))
        assert all(works(*each) for each in denied)
        transact(host_table(HostRules(has_prefix=True, revoked_flows=True), family).replace())
        for ends in (*allowed, *denied) if first_sender != "nobody" else ():
            assert works(*ends[:: 1 if first_sender == "client" else -1])
        anyio.run(Revoker(Enforced(text, (B,)), pods.open_netns).sweep_after_lapse)
        for client, server in allowed:
            assert works(server, client)
            assert works(client, server)
        for client, server in denied:
            for sender in (server, client):
                with pytest.raises(ConnectionError):
                    works(sender, sender)


@in_new_netns
def test_without_the_sockets_the_ports_tell_the_server() -> None:
    with three_pods() as pods:
        sh("nft flush ruleset")
        listener = pods.listen()
        allowed, denied = (pods.connect(each, B, listener)[::-1] for each in (C, A))
        transact(host_table(HostRules(revoked_flows=True)).replace())
        assert works(*allowed)
        assert works(*denied)
        anyio.run(Revoker(Enforced(ONLY_C_TO_B, (B,)), lambda _: None).sweep_after_lapse)
        assert works(*allowed)
        with pytest.raises(ConnectionResetError):
            works(denied[0], denied[0])


@pytest.mark.parametrize("protocol", ["SCTP", "ICMP"])
@in_new_netns
def test_other_protocols_end(protocol: str) -> None:
    stations = [
        Station(each, f"p{at}", bytes([10, 0, 0, 0, 1, at])) for at, each in enumerate((A, B, C))
    ]
    frames = [
        (each.port, stations[1].mac + each.mac + struct.pack("!H", 0x800) + packet(probe, 1))
        for each in (stations[0], stations[2])
        for probe in [Probe(each, stations[1], protocol, 80)]
    ]
    with RealPodBridge([each.port for each in stations]) as wire:
        wire.know(stations)
        for state in ("closed", "cookie_wait"):  # nobody answers the INIT
            sh(f"sysctl -qw net.netfilter.nf_conntrack_sctp_timeout_{state}=300")
        transact(host_table(HostRules(revoked_flows=True)).replace())

        def senders() -> list[str]:
            # a new bridge also sends IGMP reports
            arrived = (each for each in wire.exchange(frames)["p1"] if each[:6] == stations[1].mac)
            return [socket.inet_ntoa(each[26:30]) for each in arrived]

        assert senders() == [A, C]
        Revoker(Enforced(only_c_to_b(protocol)), lambda _: None).sweep(None)
        assert senders() == [C]
