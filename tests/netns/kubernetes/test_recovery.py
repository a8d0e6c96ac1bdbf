"""Tests of a cluster's recovery from two IPAM rings, a refused account, and a slow API server."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.cluster.server import NAMESPACES
from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.kubernetes.nodes import NodePod, connected, event
from tests.netns.kubernetes.workloads import Shop, Workload, reaches
from tests.netns.support import netns
from tests.state.support import restore
from tests.waiting import until
from weftnet.cni.codes import CniCode
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [*netns(400), pytest.mark.usefixtures("short_timers")]

#: The UID of the namespace kube-system in the recorded states.
RECORDED_CLUSTER = "17118a4c-7dcb-4c98-a446-238381ec8f22"


async def start(cluster: Cluster, hosts: list[Host], day: str) -> None:
    """Register new Nodes for the hosts, and wait until they serve pods."""
    for host in hosts:
        cluster.join(host, f"{day}-{host.name}")
        cluster.start(host)
    for host in hosts:
        await cluster.serving(host, 90)


async def stop(cluster: Cluster, hosts: list[Host]) -> None:
    """Stop the hosts' nodes with their disks and pods, and delete their Nodes."""
    for host in hosts:
        await cluster.kill(host)
        cluster.api.delete_node(host.name)


async def have_one_ring(cluster: Cluster, ring: str) -> None:
    def shown(key: str) -> list[str]:
        return [cluster.api.annotation(each.name, key) for each in cluster.lab.hosts]

    await until(lambda: set(shown("weft/ring")) == {ring}, "one ring", timeout_s=90)
    assert f'"{ring}"' in cluster.api.annotations()["weft/ring"]
    count = len(cluster.lab.hosts)
    await until(lambda: len({*shown("weft/bridge-addresses")} - {""}) == count, "unique gateways")
    for host in cluster.lab.hosts:
        await connected(host, *(each for each in cluster.lab.hosts if each is not host))


@pytest.mark.daily
async def test_nodes_that_return_give_their_ring_up_and_name_their_pods(tmp_path: Path) -> None:
    async with Lab(3, containers=0) as lab:
        seed, other, new = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Shop(cluster)) as shop:
            cluster.api.forbids_leases = True  # as a webhook does whose pod needs the network
            await start(cluster, [seed], "monday")
            await start(cluster, [other], "monday")
            twice = shop.start(seed, "twice", "web")
            kept = shop.start(other, "kept", "web")
            await stop(cluster, [seed, other])
            await start(cluster, [new], "tuesday")
            shop.start(new, "server", "db")
            assert shop.addresses["server"] == shop.addresses["twice"]

            lab.partition(seed, new)
            lab.partition(other, new)
            for host in (seed, other):
                cluster.join(host, f"tuesday-{host.name}")
                cluster.start(host)
            await event(cluster, other, f"gives it up once it reaches the Node {new.name}")
            with closing(Pod("early")) as pod:
                outcome = await anyio.to_thread.run_sync(cluster.call, other, "ADD", pod)
            assert outcome.code == CniCode.TRY_AGAIN
            assert cluster.api.condition(other.name) == "True"

            lab.heal()
            await have_one_ring(cluster, new.peer_name)
            await event(cluster, seed, "have to be restarted", "node: shop/twice;")
            cluster.call(seed, "DEL", twice).assert_empty()
            for pod in (kept, shop.start(seed, "again", "web")):
                await until(lambda pod=pod: reaches(pod, shop.addresses["server"]), "one network")
            assert len({shop.addresses[each] for each in ("kept", "server", "again")}) == 3
            for host in lab.hosts:
                assert "[pods-need-restart]" not in await host.weft_status()


async def test_a_duplicate_address_gives_no_rights_and_takes_no_traffic(tmp_path: Path) -> None:
    async with Lab(2, containers=0) as lab:
        old, new = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Shop(cluster)) as shop:
            await start(cluster, [old], "monday")
            stranger = shop.start(old, "stranger", "other")
            await stop(cluster, [old])
            from_web = {"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}
            shop.policy("db", podSelector={"matchLabels": {"app": "db"}}, ingress=[from_web])
            await start(cluster, [new], "tuesday")
            client = shop.start(new, "client", "web")
            shop.start(new, "server", "db")
            shop.start(new, "open", "other")
            assert shop.addresses["client"] == shop.addresses["stranger"]

            def has_carrier() -> bool:
                return "LOWER_UP" in stranger.run("ip", "link", "show", "eth0")

            async def is_named() -> bool:
                status = await old.weft_command(
                    "status", "--http-addr", old.http_socket, check=False
                )
                return "node: shop/stranger;" in status

            await start(cluster, [old], "tuesday")
            await until(lambda: not has_carrier(), "the duplicate is disconnected", timeout_s=60)
            await until(lambda: reaches(client, shop.addresses["server"]), "the other pod works")
            assert not reaches(stranger, shop.addresses["server"])

            lab.partition(old, new)  # so that the refusal is not repeated
            await cluster.kill(old)
            cluster.start(old)
            await until(is_named, "the restarted node names the pod", timeout_s=60, poll_s=0.5)
            assert not has_carrier()

            lab.heal()
            cluster.call(new, "DEL", client).assert_empty()
            await until(lambda: reaches(stranger, shop.addresses["open"]), "a grant", timeout_s=90)


async def test_the_smaller_of_two_stored_rings_gives_way(tmp_path: Path) -> None:
    """Release 0.5.0 stored these states, after a cluster had seeded one ring on each side."""
    async with Lab(5, containers=0) as lab:
        large, small = lab.hosts[:3], lab.hosts[3:]
        with Cluster(lab, tmp_path) as cluster, closing(Shop(cluster)) as shop:
            system = {"name": "kube-system", "uid": RECORDED_CLUSTER}
            cluster.api.collections[NAMESPACES].put({"metadata": system})
            for host in lab.hosts:
                restore(f"0ef93876/two-rings/{host.name}", host.run_path)
            await start(cluster, large, "monday")
            client = shop.start(large[0], "client", "web")
            shop.start(large[1], "server", "db")
            await stop(cluster, large)
            await start(cluster, small, "tuesday")
            twice = shop.start(small[0], "twice", "web")

            def is_recorded(seed: Host) -> bool:
                return seed.peer_name in cluster.api.annotations()["weft/ring"]

            await until(partial(is_recorded, small[0]), "the smaller side's record")

            # Only running nodes count, so the larger side comes up before it meets the other.
            lab.split(large, small)
            for host in large:
                cluster.join(host, f"tuesday-{host.name}")
                cluster.start(host)
            await until(partial(is_recorded, large[0]), "the larger side's record", timeout_s=90)
            lab.heal()
            await have_one_ring(cluster, large[0].peer_name)
            await event(cluster, small[0], "have to be restarted", "shop/twice")
            assert not [each for each in cluster.api.events if "shop/client" in each["message"]]
            cluster.call(small[0], "DEL", twice).assert_empty()
            await until(lambda: reaches(client, shop.addresses["server"]), "its pods go on")


@pytest.mark.daily
async def test_a_pod_that_has_served_stays_ready_while_its_account_is_refused(
    tmp_path: Path,
) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(host)
            pod = NodePod(cluster, host, "first", {})
            await pod.ready()
            cluster.api.renew_token("signed by another key")
            cluster.api.abort_watches()

            async def names_the_remedy() -> bool:
                return "restart the DaemonSet weave-net" in await host.weft_status()

            await until(names_the_remedy, "a warning")
            await anyio.sleep(2)  # two polls of a pod that would turn unready
            assert pod.is_ready
            (control,) = host.pids("control")
            os.kill(control, signal.SIGKILL)
            await until(lambda: host.pids("control") not in ([], [control]), "another control")
            await pod.ready()
            await pod.delete()
            await NodePod(cluster, host, "second", {}).unready("(401)")


@pytest.mark.daily
async def test_a_pod_with_a_fixed_address_starts_on_a_slow_api_server(tmp_path: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Pod("fixed")) as sandbox:
            cluster.api.collections[NAMESPACES].put({"metadata": {"name": "shop"}})
            await cluster.start_all()
            cluster.api.delay_s = 3.5
            pod = Workload(cluster, host, sandbox, "shop/web", {"weft/ips": "10.40.0.9"})
            await until(lambda: not pod.call("ADD").status, "the kubelet's retries succeed")
            assert "10.40.0.9/" in sandbox.run("ip", "-4", "address")
