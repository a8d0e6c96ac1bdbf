"""Tests of fixed addresses and subnets by annotations, on nodes with and without network policy."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest
from starlette.responses import Response

from tests.cluster.server import LEASES, NAMESPACES, PODS, Object, serve_lease
from tests.cni.calls.runtime import Pod
from tests.netns.addresses import ask
from tests.netns.kube import KEYS, OPEN, Cluster
from tests.netns.kubernetes.workloads import Workload
from tests.netns.support import netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.base.names import PeerName
from weftnet.cni.codes import CniCode
from weftnet.kube_api.leases import _body
from weftnet.kube_pod.addressing.annotations import IPS, SUBNET
from weftnet.kube_pod.addressing.cache import FILE, _load
from weftnet.kube_pod.addressing.claims import BLOCK, UNRESERVED, Claim
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

BUSY = PeerName.from_int(7)


class Workloads:
    """The maker of pods."""

    cluster: Cluster

    def __init__(self) -> None:
        self.sandboxes: list[Pod] = []

    def __call__(self, host: Host, key: str, ips: str = "", subnet: str = "") -> Workload:
        self.sandboxes.append(Pod(f"pod{len(self.sandboxes)}"))
        return Workload(self.cluster, host, self.sandboxes[-1], key, {IPS: ips, SUBNET: subnet})

    async def serve(self, cluster: Cluster, *options: str, **environ: str) -> None:
        self.cluster = cluster
        cluster.api.collections[NAMESPACES].put({"metadata": {"name": "default"}})
        for host in cluster.lab.hosts:
            cluster.join(host)
            cluster.start(host, *options, **environ)
        for host in cluster.lab.hosts:
            await cluster.serving(host)
            await host.wait_established(len(cluster.lab.hosts) - 1)


@pytest.fixture
def pod() -> Iterator[Workloads]:
    made = Workloads()
    yield made
    for sandbox in made.sandboxes:
        sandbox.close()


async def saved(host: Host, text: str) -> None:
    path = host.run_path / FILE
    await until(lambda: path.exists() and text.encode() in path.read_bytes(), f"{text} is saved")


def holders(cluster: Cluster) -> dict[str, str | None]:
    """Return the Node that holds each address's Lease; None for a vacant one."""
    return {
        key.removeprefix("kube-public/weft-"): each["spec"]["holderIdentity"]
        for key, each in dict(cluster.api.collections[LEASES].objects).items()
        if BLOCK in each["metadata"]["labels"]
    }


def taken(address: IPv4Address) -> Object:
    """Return the Lease of a pod on the Node ``busy``."""
    shape = _body(Claim(int(address), BUSY, "busy", "shop/other", is_reserved=True).lease())
    shape["metadata"]["namespace"] = "kube-public"
    return shape


async def ring(host: Host) -> list[str]:
    return [each["Token"] for each in (await host.report())["IPAM"]["Entries"]]


@pytest.mark.smoke
async def test_a_fixed_address_moves_and_has_one_holder(tmp_path: Path, pod: Workloads) -> None:
    ips = "10.32.7.1-10.32.7.2"
    async with Lab(3) as lab:
        first, second, third = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster)
            client = pod(first, "default/client")
            client.start()
            db = pod(second, "default/db-1", ips)
            assert db.start() == "10.32.7.2"
            client.reaches("10.32.7.2")
            rival = pod(first, "default/rival", "10.32.7.2")
            assert "10.32.7.2" in rival.refusal(CniCode.ADDRESS_IN_USE)
            assert "ordinal 2" in pod(first, "default/db-2", ips).refusal(CniCode.INVALID_CONFIG)
            (bridge,) = (each.partition("/")[0] for each in await third.expose())
            thief = pod(first, "default/db-0", bridge)
            assert bridge in thief.refusal(CniCode.ADDRESS_IN_USE)

            # in the gap of a move, the address goes neither to a rival nor to a dynamic pod
            for host in (first, second):
                await saved(host, "default/db-1")
            moved = pod(third, "default/db-1", ips)  # deleted by force, but it still runs
            moved.refusal(CniCode.ADDRESS_IN_USE)
            db.delete()
            assert "belongs to the pod default/db-1" in rival.refusal(CniCode.ADDRESS_IN_USE)
            assert pod(second, "default/a", subnet="10.32.7.0/30").start() == "10.32.7.1"
            assert pod(second, "default/b", subnet="10.32.7.0/30").call("ADD", timeout=1).status
            assert pod(third, "default/db-1", ips).start() == "10.32.7.2"
            client.reaches("10.32.7.2")

            # the node dies, and the pod is deleted by force
            notes = cluster.api.nodes[third.name]["metadata"]["annotations"]
            cluster.api.add_node(
                third.name, third.address, conditions=[{"type": "Ready", "status": "True"}]
            )
            await cluster.kill(third)
            await third.run("ip", "link", "set", "weave", "down")

            async def is_gone() -> bool:
                statuses = [await host.weft_status("peers") for host in (first, second)]
                return all(f"({third.name})" not in each for each in statuses)

            await until(is_gone, "the node is unreachable")
            db = pod(second, "default/db-1", ips)
            assert "still Ready" in db.refusal(CniCode.ADDRESS_IN_USE)
            cluster.api.add_node(third.name, third.address)
            cluster.api.nodes[third.name]["metadata"]["annotations"] = notes  # the watches lag
            assert f"the Node {third.name}" in thief.refusal(CniCode.ADDRESS_IN_USE)
            cluster.api.annotate(third.name, notes)
            assert f"the Node {third.name}" in thief.refusal(CniCode.ADDRESS_IN_USE)
            assert db.start() == "10.32.7.2"
            client.reaches("10.32.7.2")
            rival.refusal(CniCode.ADDRESS_IN_USE)

            db.delete()
            cluster.api.delete_node(third.name)
            assert pod(second, "default/db-1", ips).start() == "10.32.7.2"
            client.reaches("10.32.7.2")


@pytest.mark.daily
async def test_a_namespace_keeps_its_subnet_without_policy_watch_or_api(
    tmp_path: Path, pod: Workloads
) -> None:
    subnet = IPv4Network("10.32.0.0/24")  # where dynamic addresses would come from
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster, "--expect-npc")
            pods, namespaces = (cluster.api.collections[path] for path in (PODS, NAMESPACES))
            old = pod(host, "default/fixed", "10.33.0.1")
            await saved(host, old.uid)

            pods.lags = namespaces.lags = True
            namespaces.put({"metadata": {"name": "shop", "annotations": {SUBNET: str(subnet)}}})
            inside = pod(host, "shop/a")
            leased = inside.start()
            assert IPv4Address(leased) in subnet
            assert "allows 10.32.0.0/24" in pod(host, "shop/b", "10.33.0.9").refusal(
                CniCode.INVALID_CONFIG
            )
            fixed = pod(host, "default/fixed", "10.33.0.2")
            assert fixed.start() == "10.33.0.2"
            assert pod(host, "default/next", "10.33.0.2, 10.33.0.3").start() == "10.33.0.3"
            inside.reaches("10.33.0.2")
            pods.lags = namespaces.lags = False
            await saved(host, str(subnet))
            await saved(host, fixed.uid)
            assert "shop" in pod(host, "default/c", "10.32.0.99").refusal(CniCode.INVALID_CONFIG)

            cluster.api.refuses = 503
            await host.stop_weft()
            cluster.start(host, "--expect-npc")
            await until(lambda: not fixed.call("STATUS", statusGrace=0).status, "it serves")
            fixed.call("DEL").assert_empty()
            for each in (fixed, pod(host, "shop/d")):
                assert each.call("ADD").code == CniCode.TRY_AGAIN
            assert IPv4Address(pod(host, "default/plain").start()) not in subnet
            assert pod(host, "unknown/e").call("ADD").code == CniCode.TRY_AGAIN
            passed = {"io.kubernetes.cri.pod-annotations": {IPS: "10.33.0.5"}}
            unseen = pod(host, "default/f", "10.33.0.5")
            assert unseen.call("ADD", runtimeConfig=passed).code == CniCode.TRY_AGAIN

            # the DEL during the outage takes effect, and a Lease that is deleted comes back
            cluster.api.collections[LEASES].remove("kube-public/weft-10.33.0.3")
            cluster.api.refuses = 0
            await until(lambda: holders(cluster).get("10.33.0.2") is None, "the Lease is vacant")
            await until(lambda: holders(cluster).get("10.33.0.3"), "the Lease is restored")
            assert fixed.start() == "10.33.0.2"

            def labels() -> dict[str, str]:
                lease = cluster.api.collections[LEASES].objects[f"kube-public/weft-{leased}"]
                return dict(lease["metadata"]["labels"])

            assert UNRESERVED not in labels()
            namespaces.put({"metadata": {"name": "shop"}})
            await until(lambda: UNRESERVED in labels(), "all nodes watch the Lease")


@pytest.mark.daily
async def test_a_running_pod_gets_a_lease_once_an_annotation_names_its_address(
    tmp_path: Path, pod: Workloads
) -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster, "--expect-npc")
            pods, namespaces = (cluster.api.collections[path] for path in (PODS, NAMESPACES))
            own, reserved, _ = (pod(host, f"default/{name}").start() for name in "abc")
            shape = pods.objects["default/a"]
            pods.put(shape | {"metadata": shape["metadata"] | {"annotations": {IPS: own}}})
            await until(lambda: holders(cluster).keys() == {own}, "the pod's own annotation counts")
            namespaces.put({"metadata": {"name": "default", "annotations": {IPS: reserved}}})
            await until(lambda: holders(cluster).keys() == {own, reserved}, "its namespace's too")


@pytest.mark.daily
async def test_a_failing_lease_holds_up_no_other(
    tmp_path: Path, pod: Workloads, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_the_lowest(leases, request):
        if request.url.path.endswith("weft-10.33.0.1"):
            return Response(status_code=500)
        return await serve_lease(leases, request)

    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster)
            pods = [pod(host, f"default/p{at}", f"10.33.0.{at}") for at in (1, 2)]
            for each in pods:
                each.start()
            monkeypatch.setattr("tests.cluster.server.serve_lease", fail_the_lowest)
            for each in pods:
                each.delete()

            def is_vacant() -> bool:
                # each event ends the backoff, of which a random order may need several
                leases = cluster.api.collections[LEASES]
                leases.put(leases.objects["kube-public/weft-10.33.0.1"])
                return holders(cluster)["10.33.0.2"] is None

            await until(is_vacant, "the other Lease is vacant", poll_s=0.5)
            assert holders(cluster)["10.33.0.1"] == host.name


@pytest.mark.daily
async def test_leases_and_the_ring_exclude_each_other(tmp_path: Path, pod: Workloads) -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster, "--expect-npc")
            api, leases = cluster.api, cluster.api.collections[LEASES]
            pieces = await ring(first)

            # neither the API's pods nor the owner's watch show these addresses
            leases.lags = True
            plain = pod(second, "default/plain").call("ADD").result["ips"][0]["address"]
            used = IPv4Interface(plain).ip
            thief = pod(first, "default/thief", str(used))
            assert f"in use on {second.name}" in thief.refusal(CniCode.ADDRESS_IN_USE)
            assert pod(first, "default/next", f"{used}-{used + 5}").start() == str(used + 1)
            assert pod(second, "default/later").start() == str(used + 2)
            assert holders(cluster) == {str(used + 1): first.name}
            leases.lags = False
            asker = pod(second, "default/asker")
            asked = asker.call("ADD", runtimeConfig={"ips": [f"{used + 1}/12"]})
            assert asked.code == CniCode.ADDRESS_IN_USE

            # the holder of a Lease is in neither the watch of Nodes nor the ring yet
            ready = {"conditions": [{"type": "Ready", "status": "True"}]}
            api.nodes["busy"] = {"metadata": {"name": "busy", "uid": "busy"}, "status": ready}
            leases.put(taken(used + 500))
            early = pod(first, "default/early", str(used + 500))
            assert "still Ready" in early.refusal(CniCode.ADDRESS_IN_USE)
            del api.nodes["busy"]

            # a subnet in the part of a node that is down, with two free addresses
            subnet = IPv4Network((used + 4096, 22), strict=False)
            notes = {SUBNET: str(subnet)}
            api.collections[NAMESPACES].put({"metadata": {"name": "shop", "annotations": notes}})
            fixed = str(used + 1000)
            old = pod(second, "default/db-0", fixed)
            old.start()
            await until(lambda: _load(second.run_path / FILE).holdings, "the holding is saved")
            await saved(first, str(subnet))
            await cluster.kill(second)
            free = {str(subnet[7]), str(subnet[900])}
            api.add_node("busy")
            api.annotate("busy", {"weft/peer": str(BUSY)})
            leases.preload(taken(each) for each in subnet.hosts() if str(each) not in free)
            api.requests.clear()
            one = pod(first, "shop/one")
            freed = one.start()
            assert sum("leases" in path for _, path in api.requests) < 10
            one.delete()
            assert {freed, pod(first, "shop/two").start()} == free
            assert pod(first, "shop/three").start() == freed
            assert "is free" in pod(first, "shop/four").refusal(CniCode.POOL_EXHAUSTED)
            assert "may be in use" in thief.refusal(CniCode.ADDRESS_IN_USE)
            assert await ring(first) == pieces

            # the node returns with a pod whose address has moved
            assert pod(first, "default/db-0", fixed).start() == fixed
            cluster.start(second, "--expect-npc")
            await until(lambda: old.sandbox.links() == {"lo"}, "the old pod is detached")
            old.call("DEL").assert_empty()
            assert holders(cluster)[fixed] == first.name

            # the Leases of a node that is gone for good
            pod(second, "default/last", str(used + 1001)).start()
            await cluster.kill(second)
            api.delete_node(second.name)
            await first.ask_weft("rmpeer", second.name)
            await until(lambda: second.name not in holders(cluster).values(), "they are vacant")


async def test_addresses_stay_unique_through_update_and_rollback(
    tmp_path: Path, pod: Workloads
) -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        current, released = first.code, await built(PREVIOUS)

        async def replace(host: Host, code: Path | None) -> None:
            await host.stop_weft()
            host.code = code
            cluster.start(host, "--expect-npc", **KEYS)
            probe = pod(host, "default/probe")
            await until(lambda: not probe.call("STATUS", statusGrace=0).status, "it serves")
            await host.wait_established(1)

        with Cluster(lab, tmp_path) as cluster:
            second.code = released
            await pod.serve(cluster, "--expect-npc", **KEYS)
            ips = "10.33.0.1-10.33.0.2"
            pod(second, "default/db-0", ips).start()
            gone = pod(second, "default/db-1", ips)
            gone.start()
            pod(first, "default/rival", "10.33.0.1").refusal(CniCode.ADDRESS_IN_USE)
            pod(first, "default/new", "10.46.0.1").start()
            pod(second, "default/rival", "10.46.0.1").refusal(CniCode.ADDRESS_IN_USE)
            gone.delete()

            wanted = {"10.33.0.1": second.name, "10.33.0.2": None, "10.46.0.1": first.name}
            for code, address in ((current, "10.45.0.1"), (released, "10.34.0.1")):
                await replace(second, code)
                await until(lambda: holders(cluster) == wanted, "the addresses keep their Leases")
                rival = pod(first, "default/rival", "10.33.0.2")
                assert "db-1" in rival.refusal(CniCode.ADDRESS_IN_USE)
                pod(second, f"default/at-{address}", address).start()
                wanted[address] = second.name
                pod(first, "default/rival", address).refusal(CniCode.ADDRESS_IN_USE)


@pytest.mark.daily
async def test_leased_addresses_are_claimed_in_the_ring_next_to_an_outside_host(
    tmp_path: Path, pod: Workloads
) -> None:
    async with Lab(3, containers=0) as lab:
        first, second, outside = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            pod.cluster = cluster
            cluster.api.collections[NAMESPACES].put({"metadata": {"name": "default"}})
            for host in (first, second):
                cluster.join(host)
                cluster.start(host, "--expect-npc", ALLOWED_PEERS=outside.address, **OPEN)
            for host in (first, second):
                await cluster.serving(host)
                await host.wait_established(1)
            leased = {"10.45.0.9": second, "10.34.0.9": second}
            leased |= {"10.45.0.1": first, "10.34.0.1": first}
            for address, host in leased.items():
                pod(host, f"default/at-{address}", address).start()
            assert leased.keys().isdisjoint(await ring(first))

            observer = ("--ipalloc-init", "observer")
            await outside.start_weft(*observer, attach=False, peers=[first.address])

            async def is_in_ring() -> bool:
                return len(leased.keys() & await ring(first)) == 2

            await until(is_in_ring, "each node has claimed its address in the other's half")
            for number, address in enumerate(leased):
                refused = await ask(outside, "PUT", f"/ip/rival{number}/{address}/12")
                assert refused.is_error, refused.text

            cluster.api.forbids_leases = True
            assert pod(first, "default/late", "10.35.0.1").call("ADD").code == CniCode.TRY_AGAIN
