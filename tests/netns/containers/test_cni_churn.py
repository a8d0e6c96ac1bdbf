"""Test that nothing is left over after pods came and went while control processes were killed."""

from __future__ import annotations

import json
import os
import random
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest

from tests.cni.calls.runtime import STUB, Outcome, Pod
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

BATCHES = 20
CALLS = 50
PODS = 8
THREADS = 6


@dataclass
class ChurningPod:
    """A pod, and its state for the runtime: "absent", "present" or "unknown"."""

    plugin: Path
    host: Host
    pod: Pod
    state: str = "absent"
    result: dict[str, Any] | None = None

    def call(self, command: str, kill_after_s: float = 0.0, **keys: Any) -> Outcome:
        """Call our plugin, and kill it after ``kill_after_s`` if that is given."""
        config = {
            "cniVersion": "1.1.0",
            "name": "weave",
            "type": "weave-net",
            "routerSocket": str(self.host.run_path / "cni.sock"),
            "pendingDir": str(self.host.run_path / "pending-del"),
            **keys,
        }
        argv = ["timeout", "-s", "KILL", str(kill_after_s)] if kill_after_s else []
        done = subprocess.run(
            [*argv, self.plugin],
            input=json.dumps(config).encode(),
            env={
                "PATH": os.environ["PATH"],
                "CNI_COMMAND": command,
                "CNI_CONTAINERID": self.pod.container,
                "CNI_NETNS": self.pod.netns,
                "CNI_IFNAME": "eth0",
                "CNI_PATH": "/usr/lib/cni",
            },
            capture_output=True,
            check=False,
            timeout=60,
        )
        return Outcome(done.returncode, done.stdout, done.stderr.decode())

    def step(self, dice: random.Random) -> None:
        """Make a random call that a runtime may make in the present state."""
        command = dice.choice(["ADD", "ADD", "DEL", "CHECK", "killed ADD"])
        if command == "DEL" or self.state == "unknown":
            self.call("DEL").assert_empty()
            self.state = "absent"
        elif command == "ADD":
            self.add()
        elif command == "CHECK" and self.state == "present":
            outcome = self.call("CHECK", prevResult=self.result)
            assert outcome.status == 0 or outcome.code == 11, outcome
        elif command == "killed ADD" and self.state == "absent":
            self.call("ADD", kill_after_s=dice.uniform(0.001, 0.02))
            self.state = "unknown"

    def add(self) -> None:
        """Call ADD; for a pod that is present, it has to return the same address."""
        outcome = self.call("ADD")
        if outcome.status:
            assert outcome.code == 11, outcome
            if self.state == "absent":
                self.state = "unknown"
            return
        assert self.state == "absent" or outcome.result["ips"] == (self.result or {})["ips"]
        self.state, self.result = "present", outcome.result


@pytest.mark.anyio
@pytest.mark.daily
async def test_a_thousand_calls(tmp_path: Path) -> None:
    plugin = tmp_path / "weave-net"
    plugin.symlink_to(STUB)
    dice = random.Random(1)
    async with Lab(3) as lab:
        for host in lab.hosts:
            others = [other.address for other in lab.hosts if other is not host]
            await host.start_weft(peers=others, attach=False)
        await lab.hosts[0].wait_established(2)
        containers = [
            ChurningPod(plugin, host, Pod(f"{host.name}-pod{number}"))
            for host in lab.hosts
            for number in range(PODS)
        ]
        with ThreadPoolExecutor(THREADS) as threads:
            for batch in range(BATCHES):
                dying = lab.hosts[batch // 4 % 3] if batch % 4 == 3 else None
                await _batch(containers, threads, dice, dying)
                _distinct(containers)
                await anyio.to_thread.run_sync(_collect, containers, dice.choice(lab.hosts))
            for one in containers:
                await anyio.to_thread.run_sync(one.call, "DEL")
        for host in lab.hosts:
            await _nothing_left(host)
        for one in containers:
            assert one.pod.links() == {"lo"}
            one.pod.close()


async def _batch(
    containers: list[ChurningPod],
    threads: ThreadPoolExecutor,
    dice: random.Random,
    dying: Host | None,
) -> None:
    """Make random calls, one at a time for each pod, and kill a control process meanwhile."""
    shuffled = dice.choices(range(len(containers)), k=CALLS)
    seeds = [dice.randrange(2**32) for _ in containers]

    def work(index: int) -> None:
        own = random.Random(seeds[index])
        for _ in range(shuffled.count(index)):
            containers[index].step(own)

    running = [threads.submit(work, index) for index in range(len(containers))]
    if dying is not None:
        await anyio.sleep(dice.uniform(0, 0.2))
        dying.kill_control()
    for one in running:
        await anyio.to_thread.run_sync(one.result)


def _present(containers: list[ChurningPod]) -> Iterator[ChurningPod]:
    return (one for one in containers if one.state == "present")


def _distinct(containers: list[ChurningPod]) -> None:
    addresses = [
        (one.result or {})["ips"][0]["address"].partition("/")[0] for one in _present(containers)
    ]
    assert len(addresses) == len(set(addresses))


def _collect(containers: list[ChurningPod], host: Host) -> None:
    """Call GC, which releases the addresses of pods in an unknown state.

    As in a runtime, no other call runs at the same time.
    """
    mine = [one for one in containers if one.host is host]
    valid = [{"containerID": one.pod.container, "ifname": "eth0"} for one in _present(mine)]
    keys: dict[str, Any] = {"cni.dev/valid-attachments": valid}
    outcome = mine[0].call("GC", **keys)
    assert outcome.status == 0 or outcome.code == 11, outcome


async def _nothing_left(host: Host) -> None:
    def busy() -> bool:
        waiting = list((host.run_path / "pending-del").iterdir())
        return bool(waiting) or any(port.startswith("vethwepl") for port in host.ports())

    await until(lambda: not busy(), "all pods are removed")
    await host.weft_command("audit", "--http-addr", host.http_socket)  # fails if it finds any
    shown = await host.weft_command("ps", "--http-addr", host.http_socket)
    assert [line for line in shown.splitlines() if not line.startswith("weave:expose")] == []
