"""Tests of a host with podman containers that boots several times, each time after a power loss.

At boot, podman-restart.service makes a single attempt to start the containers that have ``--restart
always``. The tests make that attempt at the moment when the node starts.
"""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import uuid
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.cni.calls.runtime import inside
from tests.netns.addresses import clean
from tests.runtimes.host import PODMAN_WITH_CNI, Podman, RuntimeLabHost, build_root
from weftnet.lab.lab import Lab

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(400),
    *PODMAN_WITH_CNI,
]

BOOTS = 3
SECOND_BRIDGE = "backup"
#: Networks of each container.
CONTAINERS = {
    "web": ("weave", "backup"),
    "db": ("local", "backup"),
    "mail": ("backup", "weave", "local"),
    "cron": ("weave",),
}


class RebootableLabHost:
    """A lab host with podman, whose power can go."""

    def __init__(self, node: RuntimeLabHost) -> None:
        self._node = node
        self._host = node.host
        self.podman = Podman(node)

    async def boot(self) -> None:
        """Start the node and, without waiting for it, the containers."""
        (self._host.run_path / "boot").write_text(f"{uuid.uuid4()}\n")
        await self._host.run(
            *("mount", "--bind", f"/run/{self._host.name}/boot", "/proc/sys/kernel/random/boot_id")
        )
        self._host.ip(
            f"link add {SECOND_BRIDGE} type bridge",
            f"link set {SECOND_BRIDGE} up",
            "link set lo up",
        )
        self._host.sysctl({"net/ipv4/ip_forward": 1})
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(anyio.to_thread.run_sync, self._start_containers)
            await self._host.start_weft(peers=[], attach=False)

    def _start_containers(self) -> None:
        self.podman("start", "--all", "--filter", "restart-policy=always")

    async def lose_power(self) -> None:
        """End everything at once; only what is on a disk stays."""
        form = "{{.State.ConmonPid}} {{.State.Pid}} {{.NetworkSettings.SandboxKey}} {{.Id}}"
        found = [self.podman("inspect", name, "--format", form).split() for name in CONTAINERS]
        for conmon, pid, *_ in found:
            for each in (conmon, pid):
                os.kill(int(each), signal.SIGKILL)
        await self._host.kill_weft()
        for _, _, netns, ident in found:
            await anyio.run_process(["runc", "delete", "--force", ident])
            await anyio.run_process(["umount", "--lazy", netns])
            await anyio.Path(netns).unlink()
        for name in ("weave", "vethwe-bridge", SECOND_BRIDGE):
            with suppress(Exception):
                self._host.ip(f"link delete {name}")
        await self._host.run("nft", "flush", "ruleset")
        await self._host.run("umount", "/proc/sys/kernel/random/boot_id")
        for name in ("runroot", "tmp"):
            shutil.rmtree(self._node.directory / name)

    def apart(self) -> list[str]:
        """Say which containers do not reach the next one on a network that both are on."""
        found = []
        for network in sorted({each for names in CONTAINERS.values() for each in names}):
            members = [name for name, networks in CONTAINERS.items() if network in networks]
            for one, other in pairwise(members):
                address = self.podman.address(other, network)
                ping = ("ping", "-n", "-c1", "-W1", address or "nowhere")
                if " 1 received" not in inside(self.podman.netns(one), *ping, check=False):
                    found.append(f"{one} does not reach {other} ({address}) by {network}")
        return found


@pytest.mark.daily
@pytest.mark.anyio
async def test_containers_are_on_their_networks_after_each_boot() -> None:
    with tempfile.TemporaryDirectory(prefix="weft-") as short:
        directory = Path(short)
        root = build_root(directory)
        async with Lab(1, containers=0) as lab:
            node = RuntimeLabHost(lab.hosts[0], directory / "host")
            machine = RebootableLabHost(node)
            try:
                await machine.boot()
                node.setup_cni()
                node.add_documented("local")
                ipam = {"type": "host-local", "subnet": "10.61.0.0/24", "dataDir": str(node.data)}
                node.add_network(
                    "backup", {"type": "weave-net", "bridge": SECOND_BRIDGE, "ipam": ipam}
                )
                for name, networks in CONTAINERS.items():
                    options = [f"--network={each}" for each in networks]
                    machine.podman.run(name, root, "--restart=always", *options)
                assert machine.apart() == []
                for _ in range(BOOTS):
                    await machine.lose_power()
                    await machine.boot()
                    assert machine.apart() == []
                    assert clean(await node.host.audit())
            finally:
                machine.podman.close()
