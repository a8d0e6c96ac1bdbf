"""Tests that whole nodes enforce network policy from the first packet, and during outages."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from tests.cached_stream import CLIENT, SERVER, cached_packets
from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, SERVICES
from tests.cni.calls.runtime import Pod
from tests.netns import firewalld
from tests.netns.flows import Flow
from tests.netns.kube import OPEN, Cluster
from tests.netns.kubernetes.workloads import Shop, open_shop, reaches
from tests.netns.stopping import killed, stopped
from tests.netns.support import http_get, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.base.ip import pack
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.linux.packet_filter.conntrack import flow_addresses
from weftnet.policy.knowledge.snapshot import FILE
from weftnet.policy.queries.cluster import decode_cluster
from weftnet.policy.queries.matrix import Cell, find_matrix

pytestmark = netns()

GROUP = "239.1.1.1"
STATEFUL_FIREWALL = "table inet own { chain c { ct state invalid drop; }; }"
#: Prints whether a datagram is answered. All pods with one address use the same flow.
ASK = """
import socket, sys
with socket.socket(type=socket.SOCK_DGRAM) as asker:
    asker.bind(("", 5000))
    asker.settimeout(1)
    asker.sendto(b"answered", (sys.argv[1], 7))
    print(asker.recv(99).decode())
"""


@pytest.mark.alone
async def test_a_reused_address_inherits_nothing(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as (cluster, shop, first, second):
        database = shop.start(second, "db-0", "db")
        address = shop.addresses["db-0"]
        shop.spawn(database, "socat", "UDP4-RECVFROM:7,fork", "PIPE")

        def is_answered(pod: Pod) -> bool:
            return "answered" in pod.run(sys.executable, "-c", ASK, address, check=False)

        job = shop.start(first, "job", "web")
        shop.report("job")  # and the API goes on showing it
        await until(lambda: is_answered(job), "the server runs")
        cluster.call(first, "DEL", job)
        freed = pack(shop.addresses["job"])
        await until(lambda: freed not in second.call(flow_addresses), "it is withdrawn")

        # the other node hangs, which delays no pod
        with stopped(second, "control", then=signal.SIGKILL):
            heir = shop.start(first, "heir", "other", shop.addresses["job"])
            assert shop.addresses["heir"] == shop.addresses["job"]
            assert freed not in first.call(flow_addresses)
            assert not reaches(heir, address)
            assert not is_answered(heir)
            client = shop.start(first, "web-0", "web")
            assert first.weft is not None
            assert "not confirmed" not in first.weft.stderr()
        # its successor has missed the announcement, and the API never tells the address
        await until(lambda: reaches(client, address), "the neighbour tells its pods")
        assert not reaches(heir, address)


@pytest.mark.timeout(300)
async def test_a_deny_rule_holds_on_slow_nodes_of_both_releases_and_spares_other_hosts(
    tmp_path: Path,
) -> None:
    async with open_shop(tmp_path, spare=2, ALLOWED_PEERS="0.0.0.0/0", **OPEN) as opened:
        cluster, shop, first, second = opened
        old, outside = cluster.lab.hosts[2:]
        old.code = await built(PREVIOUS)
        cluster.join(old)
        cluster.start(old, ALLOWED_PEERS="0.0.0.0/0")
        await cluster.serving(old)
        await old.wait_established(2)
        rule = {"action": "Deny", "from": [{"namespaces": {}}]}
        spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [rule]}
        cluster.api.collections[CLUSTER_POLICIES].put({"metadata": {"name": "c"}, "spec": spec})
        blocks = (f"{first.address}/32", f"{old.address}/32")
        peers = [{"ipBlock": {"cidr": each}} for each in blocks]
        shop.policy("open", podSelector={}, ingress=[{"from": peers}])

        async def answers(sender: Host | Guest, name: str) -> bool:
            argv = ("ping", "-c", "1", "-W", "1", shop.addresses[name])
            return (await sender.run(*argv, check=False)).returncode == 0

        for host in (second, old):
            shop.start(host, host.name, "db")
        for sender, host in ((first, second), (first, old), (old, second)):
            await until(partial(answers, sender, host.name), "a host counts as its Node")

        shop.policy("open", podSelector={}, ingress=[{}])
        await until(partial(answers, second, old.name), "all but pods are allowed")
        with stopped(second, "control"), stopped(old, "control"):
            client = shop.start(first, "client", "web")
            for each in (old, second):
                assert not reaches(client, shop.addresses[each.name])
        assert not any("not confirmed" in each.weft.stderr() for each in (first, second, old))

        await outside.start_weft("--ipalloc-init", "observer", attach=False, peers=[first.address])
        container = cluster.lab.new_guest(outside, "guest")
        await container.attach()
        await until(partial(answers, container, second.name), "an outside container is no pod")
        assert "watching all pods" not in second.weft.stderr()
        assert not reaches(client, shop.addresses[second.name])


@pytest.mark.skipif(not firewalld.IS_THERE, reason="firewalld is not unpacked")
async def test_firewalld_opens_nothing(tmp_path: Path) -> None:
    async with open_shop(tmp_path, **OPEN) as (_, shop, first, second):
        server = shop.start(second, "db-0", "db")
        address = shop.addresses["db-0"]
        client = shop.start(first, "web-0", "web")
        strangers = [shop.start(host, f"other-{host.name}", "other") for host in (first, second)]
        flood = ("ping", "-q", "-n", "-i", "0.002", "-w", "200", address)
        floods = [shop.spawn(pod, *flood) for pod in strangers]
        daemon = firewalld.Firewalld()
        await daemon.start(second)
        await daemon.command(second, "--permanent", "--zone=trusted", "--add-interface=weave")
        for reload in ("--reload", "--complete-reload"):
            assert await daemon.command(second, reload) == "success"
            await until(lambda: reaches(client, address), "the client is still let in")
        for each in floods:
            each.send_signal(signal.SIGINT)
            said, _ = each.communicate(timeout=10)
            sent = re.search(r"(\d+) packets transmitted, 0 received", said)
            assert sent is not None, said
            assert int(sent[1]) > 100

        async def is_cached() -> bool:
            server.run(*SERVER, check=False)
            client.run(*CLIENT, address, check=False)
            return cached_packets(await second.ask_weft("status", "--json")) > 0

        await until(is_cached, "a cached stream next to firewalld's rules")


@pytest.mark.smoke
async def test_only_the_allowed_pod_of_another_host_passes(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as (_, shop, first, second):
        shop.start(second, "db-0", "db")
        address = shop.addresses["db-0"]
        client, stranger = shop.start(first, "web-0", "web"), shop.start(first, "other", "other")
        await until(lambda: reaches(client, address), "the client is announced")
        assert not reaches(stranger, address)


async def test_policy_holds_from_the_first_packet_and_through_outages(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as opened:
        await _check(*opened)


@pytest.mark.parametrize(
    "environ",
    [{}, pytest.param({"POLICY_END_CONNECTIONS": "1"}, marks=pytest.mark.daily)],
    ids=["default", "ending"],
)
async def test_a_flush_of_the_ruleset_opens_nothing(
    tmp_path: Path, environ: dict[str, str]
) -> None:
    async with open_shop(tmp_path, IPALLOC_RANGE6="fd00:32::/56", **OPEN, **environ) as opened:
        _, shop, first, second = opened
        database = shop.start(second, "db-0", "db")
        client = shop.start(first, "web-0", "web")
        strangers = [shop.start(host, f"other-{host.name}", "other") for host in (first, second)]
        for name in shop.addresses:
            shop.report(name)
        addresses = shop.addresses["db-0"], shop.addresses6["db-0"]
        for address in addresses:
            await until(partial(reaches, client, address), "the client is announced")

        with ExitStack() as held:

            def flows(pods: list[Pod], *kinds: int) -> list[Flow]:
                ends = product(pods, addresses, kinds)
                return [Flow(held, pod.netns, database.netns, *rest) for pod, *rest in ends]

            # control hangs, so the gap lasts as long as the test wants
            allowed = flows([client], socket.SOCK_STREAM, socket.SOCK_DGRAM)
            one_way, denied = (flows(each, socket.SOCK_DGRAM) for each in ([client], strangers))
            with stopped(second, "control"):
                assert not any(each.arrives() for each in denied)
                assert all(each.works(5) for each in allowed)
                assert all(each.arrives(5) for each in one_way)
                await second.run("nft", "flush ruleset")
                assert all(each.works(5) for each in allowed)
                assert all(each.arrives(5) for each in one_way)
                assert not any(each.arrives() for each in denied)
            await until(lambda: reaches(client, addresses[0]), "the rules are restored")
            assert not any(each.arrives() for each in denied)

            # nothing protects the pods while control is down
            with killed(second, "control"):
                await until(partial(_lacks_guard, second), "the guard has ended")
                await second.run("nft", f"flush ruleset; {STATEFUL_FIREWALL}")
                allowed += flows([client], socket.SOCK_STREAM, socket.SOCK_DGRAM)
                denied += flows(strangers, socket.SOCK_STREAM)
                assert all(each.works(5) for each in (*allowed, *denied))
            await until(lambda: not any(one.returns() or one.arrives() for one in denied), "ended")
            assert all(each.works(5) for each in allowed)


async def _lacks_guard(host: Host) -> bool:
    return "flush-guard" not in (await host.run("nft", "list tables")).stdout


async def _check_watch(
    cluster: Cluster, stranger: Pod, address: str, first: Host, second: Host
) -> None:
    """Check that the first node shows what the second denies, also of multicast, or audits."""

    async def shows(destination: str, *, audited: bool = False) -> None:
        wanted = {"Node": second.name, "Source": f"shop/other-{first.name}", "Audited": audited}
        wanted |= {"Destination": "shop/db-0", "DestinationAddress": destination}

        async def is_shown() -> bool:
            found = json.loads(await http_get(first, "/policy/denied/cluster"))
            return any(wanted.items() <= each.items() for each in found["Denials"])

        await until(is_shown, f"{wanted} is shown")

    await shows(address)
    stranger.run("sh", "-c", f"echo | socat -u - UDP4-DATAGRAM:{GROUP}:5000,so-bindtodevice=eth0")
    await shows(GROUP)

    namespaces = cluster.api.collections[NAMESPACES]
    namespaces.put({"metadata": {"name": "shop", "labels": {"weft/policy": "audit"}}})
    await until(lambda: reaches(stranger, address), "audit mode lets it pass")
    await shows(address, audited=True)
    assert "audit mode is on for the namespace shop" in await http_get(second, "/status")
    namespaces.put({"metadata": {"name": "shop"}})
    await until(lambda: not reaches(stranger, address), "it is enforced again")


async def _check(cluster: Cluster, shop: Shop, first: Host, second: Host) -> None:
    # the very first packets: of a stranger on the same host, and on the other
    shop.start(second, "db-0", "db")
    address = shop.addresses["db-0"]
    strangers = [shop.start(host, f"other-{host.name}", "other") for host in (first, second)]
    assert not any(reaches(pod, address) for pod in strangers)
    # an allowed client is known on the other host before the API tells its address
    client = shop.start(first, "web-0", "web")
    await until(lambda: reaches(client, address), "it is announced")
    assert not reaches(client, shop.addresses[f"other-{first.name}"])
    # the node reaches its pods
    assert (await second.run("ping", "-c", "1", "-W", "5", address)).returncode == 0

    # reasons, in the node's words
    asked = f"/policy/explain?source=shop/other-{first.name}&destination=shop/db-0&port=80"
    assert "NetworkPolicy shop/closed and NetworkPolicy shop/db isolate it" in await http_get(
        second, asked
    )
    for host, result in (second, "allowed"), (first, "denied"):
        asked = f"/policy/explain?source={host.address}&destination=shop/db-0&port=80"
        assert (await http_get(second, asked)).splitlines()[0].endswith(f": {result}")
    spec = {"clusterIP": "10.96.0.5", "selector": {"app": "db"}, "ports": [{"port": 80}]}
    cluster.api.collections[SERVICES].put(
        {"metadata": {"name": "data", "namespace": "shop"}, "spec": spec}
    )
    asked = "/policy/explain?source=app%3Dother&destination=10.96.0.5&port=80&namespace=shop"
    assert "Service shop/data, TCP 80: denied" in await http_get(second, asked)
    state = decode_cluster((await http_get(second, "/policy/state")).encode())
    assert Cell("shop/web-0", "shop/db-0", "everything") in find_matrix(state).allowed
    denied = json.loads(await http_get(second, "/policy/denied"))
    assert {"shop/other-" + host.name for host in (first, second)} <= {
        each["Source"] for each in denied
    }

    async def is_counted() -> bool:
        counted = {each["Policy"]: each for each in json.loads(await http_get(second, "/policy"))}
        return bool(counted["NetworkPolicy shop/db"]["Denied"] >= 2)

    await until(is_counted, "both are counted")  # the node reads counters every few seconds

    await _check_watch(cluster, strangers[0], address, first, second)

    # labels change, and nothing else
    objects = cluster.api.collections[PODS]
    stranger = objects.objects[f"shop/other-{first.name}"]
    meta = stranger["metadata"] | {"labels": {"app": "web"}}
    objects.put(stranger | {"metadata": meta})
    await until(lambda: reaches(strangers[0], address), "a label lets it in")

    # the API is unreachable, control dies, and then the whole node is started again
    shop.report("web-0")
    expected = shop.addresses["web-0"].encode()

    def is_saved() -> bool:
        saved = (second.run_path / FILE).read_bytes()
        return expected in saved and b"weft/policy" not in saved

    await until(is_saved, "the address and the end of audit mode are remembered")
    cluster.api.is_silent = True
    cluster.api.abort_watches()
    for pid in second.pids("control"):
        os.kill(pid, signal.SIGKILL)
    assert not reaches(strangers[1], address)
    assert reaches(client, address)
    await second.stop_weft()
    assert not reaches(strangers[1], address)
    cluster.start(second)
    await until(lambda: bool(second.pids("router")), "a router", timeout_s=90)
    await second.wait_established(1)
    # no pod starts under the saved policies, not even one that the last run has verified
    name = f"other-{second.name}"
    cluster.call(second, "DEL", strangers[1]).assert_empty()
    for each in (name, "late"):
        with pytest.raises(AssertionError, match="the policies of this new pod cannot be read"):
            shop.start(second, each, "other")
    assert reaches(client, address)
    assert "changes of network policy do not arrive" in await http_get(second, "/status")
    stale = re.search(r"\nweft_policy_stale_seconds (.*)", await http_get(second, "/metrics"))
    assert float(stale[1]) > 0
    cluster.api.is_silent = False
    for each in (name, "late"):
        assert not reaches(shop.start(second, each, "other"), address)
        assert not reaches(client, shop.addresses[each])
