"""Tests that faults of a host appear in the pod's log, in an Event and in ``weft doctor``.

Each message has the cause and the remedy.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.netns.kube import Cluster
from tests.netns.kubernetes.weave_net import root_of
from tests.netns.support import PASSWORD, netns, until_logged
from tests.waiting import until
from weftnet.cni.install import CONFLIST
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = [*netns(), pytest.mark.usefixtures("short_timers")]

#: Events about what a node warns of are written twice a minute.
REPORTED_S = 90.0
#: On a host: of plugins, and of network lists.
DIRECTORIES = ("opt/cni/bin", "etc/cni/net.d")


async def until_reported(cluster: Cluster, host: Host, cause: str, remedy: str, **pod: str) -> None:
    """Wait until an Event of the Node has cause and remedy, then check log and doctor."""

    def by_event() -> bool:
        return any(
            cause in event["message"] and remedy in event["message"]
            for event in cluster.api.events
            if event["involvedObject"]["name"] == host.name
        )

    try:
        await until(by_event, f"an Event of {host.name}: {cause}", timeout_s=REPORTED_S)
    except AssertionError as err:
        raise AssertionError(f"{err}\n{cluster.api.events}") from err
    await until_logged(host, cause)
    await until_logged(host, remedy)
    checks = await doctor(cluster, host, **pod)
    said = [each for each in checks if cause in each["Detail"]]
    assert said, checks
    assert remedy in said[0]["Remedy"]


async def doctor(cluster: Cluster, host: Host, **pod: str) -> list[dict[str, str]]:
    """Return the findings of ``weft doctor`` in the host's pod."""
    (host.run_path / "root").mkdir(exist_ok=True)
    argv = (*weft_argv(), "doctor", "--json", "--http-addr", host.http_socket)
    done = await host.run(
        *(*argv, "--host-root", root_of(host)),
        check=False,
        env=weft_environment() | cluster.api.environ | pod,
        timeout_s=30.0,
    )
    found: list[dict[str, str]] = json.loads(done.stdout)
    return found


async def test_a_node_without_the_secret(tmp_path: Path) -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                cluster.join(host)
            cluster.start(first, f"--ready-file=/run/{first.name}/ready", WEAVE_PASSWORD=PASSWORD)
            # with a ring of its own it lacks nothing but its peers
            ring = {"IPALLOC_INIT": "consensus=1"}
            await cluster.serving(first)
            cluster.start(second, f"--ready-file=/run/{second.name}/ready", **ring)
            for host in lab.hosts:
                await until_reported(
                    cluster, host, "refused for another password", "Secret weave-passwd"
                )
            reason = second.run_path / "ready.reason"
            await until(
                lambda: "put their password" in reason.read_text(),
                "it says why",
                timeout_s=REPORTED_S,
            )
            assert [(host.run_path / "ready").exists() for host in lab.hosts] == [True, False]


@pytest.mark.daily
async def test_services_in_the_range_and_two_network_lists(tmp_path: Path) -> None:
    """Running pods keep their network, and new ones wait for correct settings."""
    async with Lab(1) as lab:
        (host,) = lab.hosts
        networks = host.run_path / "root/etc/cni/net.d"
        networks.mkdir(parents=True)
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(host)
            inside = {"WEAVE_CNI_CONFIG_DIR": f"{root_of(host)}/etc/cni/net.d"}
            wrong = {"IPALLOC_RANGE": "10.99.0.0/16"}
            cluster.start(host, **inside, **wrong)
            await until_reported(
                cluster,
                host,
                "the API server's address 10.99.0.1 lies in the pods' range 10.99.0.0/16",
                "set IPALLOC_RANGE to a range that neither Services nor hosts use",
                **wrong,
            )
            assert not (networks / CONFLIST).exists(), "no pod gets an address that is a Service's"
            await cluster.kill(host)
            (networks / "05-other.conflist").write_text("{}")
            cluster.start(host, **inside)
            await until((networks / CONFLIST).exists, "the node serves pods")
            await until_reported(cluster, host, "05-other.conflist", "remove 05-other.conflist")


@pytest.mark.daily
async def test_a_kernel_without_br_netfilter(tmp_path: Path) -> None:
    """The module cannot be unloaded for one host, so its settings are hidden there."""
    hide = """
        mkdir /run/net; mount --bind /proc/sys/net /run/net; mount -t tmpfs tmpfs /proc/sys/net
        ln -s /run/net/* /proc/sys/net; rm /proc/sys/net/bridge
    """
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await host.run("sh", "-ec", hide)
            cluster.join(host)
            cluster.start(host)
            await until_reported(
                cluster, host, "so these do not work: services", "modprobe br_netfilter"
            )


@pytest.mark.daily
async def test_a_read_only_plugin_directory(tmp_path: Path) -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            plugins, networks = (host.run_path / "root" / each for each in DIRECTORIES)
            plugins.mkdir(parents=True)
            networks.mkdir(parents=True)
            (networks / CONFLIST).touch()  # the node has served pods before
            inside = f"{root_of(host)}/{DIRECTORIES[0]}"
            await host.run("mount", "--bind", "-o", "ro", inside, inside)
            done = await host.run(
                *(*weft_argv(), "kube-init", "--plugin-dir", inside),
                env=weft_environment() | cluster.api.environ | {"NODE_NAME": host.name},
            )
            (event,) = (each for each in cluster.api.events if each["reason"] == "PodNetworkFailed")
            assert f"kube-init: {event['message']}\n" in done.stderr
            assert "opt/cni/bin" in done.stderr
            assert "Read-only file system; let the runtime use a directory that" in done.stderr
            (found,) = (
                each for each in await doctor(cluster, host) if each["Name"] == "CNI plugins"
            )
            assert "opt/cni/bin is read-only" in found["Detail"]
            assert "let the runtime use a directory that" in found["Remedy"]
