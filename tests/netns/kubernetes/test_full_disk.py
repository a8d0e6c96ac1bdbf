"""Tests that only new pods have to wait when a node restarts on a full or read-only disk."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.kubernetes.nodes import connected
from tests.netns.kubernetes.workloads import Shop, reaches
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.cni import install
from weftnet.crypto.host_key import PrivateKey
from weftnet.kube_api.nodes import BRIDGE_ADDRESSES, HOST_KEY
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.policy.knowledge import snapshot

pytestmark = [*netns(), pytest.mark.usefixtures("short_timers")]

MOUNT = "mkdir $0; mount -t tmpfs -o size=48m,mode=755 tmpfs $0"
#: The commands that stage a fault of the file system at $0, and that lift it.
FAULTS = {
    "full": ("! cat /dev/zero >$0/ballast", "rm $0/ballast"),
    "read-only": ("mount -o remount,ro $0", "mount -o remount,rw $0"),
}


class LabNodeOnSmallDisk:
    """A node whose state and CNI plugins are on a small file system of their own."""

    def __init__(self, cluster: Cluster, host: Host, **environ: str) -> None:
        self._cluster, self._host = cluster, host
        self._disk = f"/run/{host.name}/disk"
        self._environ = {"WEAVE_CNI_PLUGIN_DIR": f"{self._disk}/bin", **environ}

    async def on_disk(self, command: str) -> str:
        return (await self._host.run("sh", "-ec", command, self._disk)).stdout

    async def init(self) -> str:
        """Run the init container, which has to succeed; return its warnings."""
        pod = self._cluster.environ | self._environ | {"NODE_NAME": self._host.name}
        return (
            await self._host.run(*weft_argv(), "kube-init", env=weft_environment() | pod)
        ).stderr

    def start(self) -> None:
        self._cluster.start(self._host, f"--db-prefix={self._disk}/weft-", **self._environ)

    async def warnings(self) -> set[str]:
        return {each["Code"] for each in (await self._host.report())["WarningDetails"]}


def admit(shop: Shop, app: str) -> None:
    """Let only the pods of one app reach the database."""
    peers = [{"podSelector": {"matchLabels": {"app": app}}}]
    shop.policy("db", podSelector={"matchLabels": {"app": "db"}}, ingress=[{"from": peers}])


@pytest.mark.daily
@pytest.mark.parametrize(("fault", "is_open"), [("full", "1"), ("read-only", "0")])
async def test_running_pods_keep_traffic_and_policies(
    tmp_path: Path, fault: str, is_open: str
) -> None:
    stage, lift = FAULTS[fault]
    async with Lab(3, containers=0) as lab:
        first, second, spare = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Shop(cluster)) as shop:
            node = LabNodeOnSmallDisk(cluster, second, WEFT_NO_PASSWORD=is_open)
            await node.on_disk(MOUNT)
            await node.init()
            admit(shop, "web")
            for host in (first, second):
                cluster.join(host)
            cluster.start(first, WEFT_NO_PASSWORD=is_open)
            node.start()
            for host in (first, second):
                await cluster.serving(host)
            await connected(second, first)
            shop.start(second, "db", "db")
            web, job = (shop.start(first, each, each) for each in ("web", "job"))
            for name in ("web", "job"):
                shop.report(name)
            database = shop.addresses["db"]
            await until(lambda: reaches(web, database), "the policy allows its client")
            await until(lambda: not reaches(job, database), "the policy denies the other pod")

            async def restart_without_api_and_rules(allowed: Pod, denied: Pod) -> None:
                await second.run("nft", "delete table inet weave_npc")
                cluster.api.refuses = 503
                node.start()
                await until(lambda: reaches(allowed, database), "the node forwards", timeout_s=60)
                await until(lambda: not reaches(denied, database), "the stored policy is enforced")
                assert reaches(allowed, database)
                cluster.api.refuses = 0

            # an upgrade, whose plugin the init container cannot install
            await second.stop_weft()
            executable = install.executable(Path("$0/bin"), VERSION)
            await node.on_disk(
                f"mv {executable} $0/bin/weft-plugin-0.1.0; "
                + "".join(f"ln -sf weft-plugin-0.1.0 $0/bin/{each}; " for each in install.NAMES)
                + stage
            )
            assert f"{executable.name}: " in await node.init()
            await restart_without_api_and_rules(web, job)

            # a denial that the disk refuses is not taken back by the next start
            admit(shop, "job")
            await until(lambda: reaches(job, database), "the changed policy is enforced")
            substitute = second.run_path / f"router.sock.{snapshot.FILE}"
            await second.stop_weft()
            assert substitute.exists()
            await restart_without_api_and_rules(job, web)

            async def dials_the_new_node() -> bool:
                return spare.address in (await second.report())["Router"]["Targets"]

            cluster.api.add_node("added", spare.address)
            await until(dials_the_new_node, "the peers follow the Nodes", poll_s=0.2)
            with closing(Pod("new")) as new:
                assert cluster.call(second, "ADD", new).code
            assert {"state-not-writable", "pods-not-served"} <= await node.warnings()
            assert cluster.api.annotation(second.name, BRIDGE_ADDRESSES)

            await node.on_disk(lift)

            async def has_recovered() -> bool:
                faults = {"state-not-writable", "pods-not-served", "task-failing"}
                return faults.isdisjoint(await node.warnings()) and not substitute.exists()

            await until(has_recovered, "the node has recovered", timeout_s=60, poll_s=0.2)
            assert await node.on_disk("readlink $0/bin/weave-net") == f"{executable.name}\n"
            late = shop.start(second, "late", "job")
            await until(lambda: reaches(late, database), "a new pod has the network")
            assert not reaches(web, database)


async def test_host_keys_are_enabled_on_a_read_only_disk(tmp_path: Path) -> None:
    stage, lift = FAULTS["read-only"]
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            node = LabNodeOnSmallDisk(cluster, host, WEFT_NO_PASSWORD="1")
            await node.on_disk(MOUNT)
            cluster.join(host)
            node.start()
            await cluster.serving(host)
            await host.stop_weft()
            await node.on_disk(stage)
            node = LabNodeOnSmallDisk(cluster, host, WEFT_HOST_KEYS="1")
            node.start()
            await until(lambda: bool(cluster.api.annotation(host.name, HOST_KEY)), "a key")
            await node.on_disk(lift)

            async def is_stored() -> bool:
                return "weft-host.key" in await node.on_disk("ls $0")

            await until(is_stored, "the key is stored", poll_s=0.2)
            key = PrivateKey.from_pem((await node.on_disk("cat $0/weft-host.key")).encode())
            assert key.public.hex() in cluster.api.annotation(host.name, HOST_KEY)
