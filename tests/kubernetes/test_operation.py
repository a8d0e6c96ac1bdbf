"""Tests of a running cluster: updates, killed containers, a lost API server, replaced nodes.

WEFT_API_AWAY_S and WEFT_REPLACED_NODES make two of the tests longer.
"""

from __future__ import annotations

import json
import os
import signal

import anyio
import pytest

from tests.docs.pages import Page
from tests.kubernetes.checks import all_answer, owners
from tests.lab.kubernetes import programs, settings, web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.traffic import flowing
from tests.netns.support import netns
from tests.waiting import until

API_DOWN_S = int(os.environ.get("WEFT_API_AWAY_S", "10"))
REPLACED_NODES = int(os.environ.get("WEFT_REPLACED_NODES", "2"))
pytestmark = netns(600 + API_DOWN_S + 60 * REPLACED_NODES)


async def ready_since(cluster: Cluster) -> list[str]:
    nodes = (await cluster.get("nodes"))["items"]
    conditions = [each for node in nodes for each in node["status"]["conditions"]]
    return [each["lastTransitionTime"] for each in conditions if each["type"] == "Ready"]


async def serve_metrics(cluster: Cluster) -> None:
    """Check from the first node that each serves metrics on Weave Net's port."""
    for node in cluster.nodes:
        argv = ["curl", "-sS", "--noproxy", "*", "--retry", "20", "--retry-connrefused"]
        argv += ("--retry-delay", "1", f"http://{node.host.address}:6782/metrics")
        done = await cluster.nodes[0].host.run(*argv, timeout_s=60)
        assert f'nickname="{node.name}",version=' in done.stdout


async def test_the_commands_for_a_pod_without_network(cluster: Cluster, servers: web.Web) -> None:
    node = cluster.nodes[1].name
    script = "\n".join(Page("troubleshoot/containers.md", "A pod has no network").commands())
    script = script.replace("NODE", node).replace("POD", servers.pods[node])
    environment = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}
    done = await cluster.nodes[0].host.run("sh", "-ec", script, env=environment, timeout_s=120)
    for sign in ("WeftIsUp", "pods are served", "2 established", "no policy"):
        assert sign in done.stdout


@pytest.mark.parametrize(
    "command",
    [
        ("rollout", "restart", *DAEMON_SET),
        ("delete", "pods", "--namespace=kube-system", "--selector=name=weave-net"),
    ],
    ids=["restart", "delete"],
)
async def test_pods_notice_nothing_of_an_update(
    cluster: Cluster, servers: web.Web, command: tuple[str, ...]
) -> None:
    """All pods of the DaemonSet are replaced; those of users stay where they are."""
    before = await ready_since(cluster)
    routers = {pid for node in cluster.nodes for pid in node.host.pids("router")}
    async with flowing(cluster, servers) as silence:
        await cluster.kubectl(*command, timeout_s=90)
        await cluster.rolled_out()
    print(silence)
    assert silence.lost < 10, "a router that stops and starts loses hundreds"
    assert not routers & {pid for node in cluster.nodes for pid in node.host.pids("router")}
    assert await ready_since(cluster) == before
    await serve_metrics(cluster)
    pods = (await cluster.get("pods", "--selector=app=web"))["items"]
    assert {pod["metadata"]["name"] for pod in pods} == set(servers.pods.values())
    assert all(pod["status"]["containerStatuses"][0]["restartCount"] == 0 for pod in pods)
    answers = await web.ask_everywhere(cluster, servers)
    assert [line for each in answers for line in web.missing(servers, each)] == []


async def test_the_spare_takes_over_from_a_killed_container(
    cluster: Cluster, servers: web.Web
) -> None:
    """After its second death, the kubelet lets a container wait for ten seconds."""
    node = cluster.nodes[1]
    async with flowing(cluster, servers) as silence:
        for name in ("weave-spare", "weave", "weave"):
            await cluster.kill_container(node, name)
    print(silence)
    assert silence.longest_s < 10
    await serve_metrics(cluster)
    await all_answer(cluster, servers)


@pytest.mark.daily
async def test_a_control_that_hangs_is_replaced_in_its_pod(
    cluster: Cluster, servers: web.Web
) -> None:
    host = cluster.nodes[1].host
    others = host.pids("launch"), host.pids("router")
    async with flowing(cluster, servers) as silence:
        hung = host.kill_control(signal.SIGSTOP)
        await until(lambda: host.pids("control") not in ([], [hung]), "control is replaced")
        await serve_metrics(cluster)
        await cluster.rolled_out()
    print(silence)
    assert silence.longest_s < 2
    assert (host.pids("launch"), host.pids("router")) == others
    await all_answer(cluster, servers)


@pytest.mark.daily
async def test_a_wrong_image_leaves_the_old_pods_running(
    cluster: Cluster, servers: web.Web
) -> None:
    async def is_reported() -> bool:
        events = await cluster.kubectl("events", "--namespace=kube-system", "--types=Warning")
        return "localhost/weftnet:typo" in events

    async with flowing(cluster, servers) as silence:
        await cluster.kubectl("set", "image", *DAEMON_SET, "*=localhost/weftnet:typo")
        await until(is_reported, "an Event names the image", poll_s=1)
        await cluster.kubectl("rollout", "undo", *DAEMON_SET)
        await cluster.rolled_out()
    assert silence.lost == 0


@pytest.mark.daily
async def test_a_wrong_setting_reaches_no_node(cluster: Cluster, servers: web.Web) -> None:
    async def is_reported() -> bool:
        states = [pod["status"] for pod in await cluster.network_pods()]
        return "weft: HAIRPIN_MODE" in json.dumps(states)

    before = {pod["metadata"]["name"] for pod in await cluster.network_pods()}
    await cluster.kubectl("set", "env", *DAEMON_SET, "HAIRPIN_MODE=perhaps")
    await until(is_reported, "the new pod's status has the error", timeout_s=120, poll_s=2)
    pods = [pod["metadata"] for pod in await cluster.network_pods()]
    assert before <= {pod["name"] for pod in pods if "deletionTimestamp" not in pod}
    await cluster.kubectl("rollout", "undo", *DAEMON_SET)
    await cluster.rolled_out()
    await all_answer(cluster, servers)


@pytest.mark.daily
async def test_the_api_server_is_unreachable(cluster: Cluster, servers: web.Web) -> None:
    """Meanwhile a pod's sandbox is killed, so that its kubelet has to make another."""
    node = cluster.nodes[2]
    place = json.dumps({"spec": {"nodeName": node.name, "terminationGracePeriodSeconds": 0}})
    await cluster.kubectl("run", "lone", f"--image={settings.PAUSE_IMAGE}", f"--overrides={place}")
    await cluster.kubectl("wait", "--for=condition=Ready", "--timeout=60s", "pod/lone")

    async def attached() -> set[str]:
        return {line.split()[0] for line in (await node.host.weft_command("ps")).splitlines()}

    async def replaced() -> bool:
        now = await attached()
        return len(now - before) == len(before - now) == 1

    async def in_order() -> bool:
        return all(["API" not in await each.host.weft_command("status") for each in cluster.nodes])

    before = await attached()
    async with flowing(cluster, servers) as silence:
        cluster.stop_api()
        await anyio.sleep(API_DOWN_S)
        label = 'labels."io.kubernetes.pod.name"==lone'
        for task in (await node.ctr("containers", "list", "--quiet", label)).split():
            await node.ctr("tasks", "kill", "--signal=KILL", task, check=False)
        await until(replaced, "the pod has a new sandbox", poll_s=1)
        await cluster.restart_api()
        print("in order after", await until(in_order, "nodes follow the API again", poll_s=1))
    assert silence.lost == 0
    await cluster.kubectl("delete", "pod/lone")
    await all_answer(cluster, servers)


@pytest.mark.daily
async def test_nodes_are_replaced_two_at_a_time(cluster: Cluster, servers: web.Web) -> None:
    """One new node has the name of the old one, the other has a new name."""
    _, second, third = cluster.nodes

    async def serving() -> bool:
        pods = (await cluster.get("pods", "--selector=app=web"))["items"]
        running = [pod["spec"]["nodeName"] for pod in pods if pod["status"]["phase"] == "Running"]
        return sorted(running) == sorted(node.name for node in cluster.nodes)

    async def reclaimed() -> bool:
        first, *others = [await owners(node) for node in cluster.nodes]
        assert sum(count for _, count in first) == 1 << 20
        names = sorted(node.name for node in cluster.nodes)
        return others == [first, first] and [name for name, _ in first] == names

    for number in range(REPLACED_NODES // 2):
        await cluster.replace({second: second.name, third: f"new{number}"})
        print(number, await until(serving, "the new nodes have pods", timeout_s=240, poll_s=1))
        servers = await web.start(cluster)
        assert len(set(servers.addresses.values())) == len(cluster.nodes)
        await all_answer(cluster, servers)
    await until(reclaimed, "the living nodes own the whole range", timeout_s=150, poll_s=2)
