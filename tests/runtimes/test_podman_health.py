"""Tests that a shared name follows podman's health checks and stops, as another host sees it.

The lab has no systemd to run the health checks, so the tests run them.

Ref: docs/guides/podman.md#health-checks.
"""

from __future__ import annotations

import json
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest

from tests.netns.addresses import status
from tests.runtimes.netavark import IMAGE, NEEDS_PODMAN_5, Podman5
from tests.runtimes.test_netavark import Pair, connected_pair, pair  # noqa: F401  a fixture
from tests.waiting import until, until_sync
from weftnet.linux.netns import Netns

pytestmark = [
    *NEEDS_PODMAN_5,
    pytest.mark.anyio,
    pytest.mark.daily,
    pytest.mark.xdist_group("netavark"),
]

WITHDRAWN_S = 0.5
#: Longer than the node waits for a container that it cannot read.
QUIET_S = 3.0
REPLICA = "--network shop --network-alias app"
CHECKED = "--health-cmd 'test -e /tmp/well' --health-interval disable --health-retries 1"
#: It notes the stop signal, and outlives it.
SERVER = "trap 'touch /tmp/signalled' TERM; trap : HUP; while :; do sleep 3600 & wait; done"


@pytest.fixture(scope="module")
def sees_podman() -> Iterator[str]:
    """Yield the option that shows podman's processes to a node, whose lab has its own /proc."""
    proc = Path(tempfile.mkdtemp(prefix="weft-"))
    subprocess.run(["mount", "--bind", "/proc", proc], check=True)
    yield f"--proc-path={proc}"
    subprocess.run(["umount", proc], check=True)
    proc.rmdir()


@pytest.fixture(scope="module")
async def shared(anyio_backend: object, sees_podman: str) -> AsyncIterator[Pair]:
    async with connected_pair(sees_podman) as hosts:
        yield hosts


class Client:
    """A container that resolves ``app`` all the time. ``changes`` has each new answer's time."""

    def __init__(self, podman: Podman5) -> None:
        self.changes: list[tuple[float, set[str]]] = []
        self.done = threading.Event()
        self._server = podman.inside("client", "grep nameserver /etc/resolv.conf").split()[1]
        with Netns.open(f"{process_of(podman, 'client')}/ns/net") as netns:
            self._socket = netns.run(lambda: socket.socket(type=socket.SOCK_DGRAM))
        self._socket.setblocking(False)

    def run(self) -> None:
        query = dns.message.make_query("app.dns.podman.", "A")
        with self._socket:
            while not self.done.wait(0.01):
                with suppress(dns.exception.Timeout, ConnectionRefusedError):
                    response = dns.query.udp(query, self._server, 1, sock=self._socket)
                    found = {str(one) for records in response.answer for one in records}
                    if not self.changes or found != self.changes[-1][1]:
                        self.changes.append((time.time(), found))

    def gets(self, *addresses: str) -> float:
        """Wait for an answer; return the time at which it first came."""
        until_sync(lambda: self.changes and self.changes[-1][1] == {*addresses}, str(addresses))
        return self.changes[-1][0]

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Check that the answer does not change in the block, nor soon after it."""
        before = len(self.changes)
        yield
        time.sleep(QUIET_S)
        assert not self.changes[before:], self.changes


@contextmanager
def service(hosts: Pair) -> Iterator[tuple[Client, str]]:
    """Start a client and a steady replica on the second host; yield the replica's address too."""
    for podman in hosts:
        podman("network create -d weave --subnet 10.40.0.0/24 shop")
    second = hosts[1]
    second.start("client", "--network shop")
    second.start("steady", f"{REPLICA} --no-healthcheck")
    client = Client(second)
    thread = threading.Thread(target=client.run)
    thread.start()
    try:
        client.gets(steady := second.networks("steady")["shop"]["IPAddress"])
        yield client, steady
    finally:
        client.done.set()
        thread.join()


def process_of(podman: Podman5, name: str) -> Path:
    return Path("/proc", podman(f"container inspect --format={{{{.State.Pid}}}} {name}"))


def check(podman: Podman5, name: str, *, passes: bool) -> float:
    """Run a container's health check; return the time of its end."""
    podman.inside(name, "touch /tmp/well" if passes else "rm -f /tmp/well")
    assert (podman.shell(f"podman healthcheck run {name}", check=False).returncode == 0) == passes
    health = json.loads(podman(f"container inspect {name}"))[0]["State"]["Health"]
    return datetime.fromisoformat(health["Log"][-1]["End"]).timestamp()


async def test_a_name_follows_the_life_of_a_replica(pair: Pair, tmp_path: Path) -> None:  # noqa: F811
    first, new = pair[0], "10.40.0.99"
    with service(pair) as (client, steady):
        with client.undisturbed():
            first.start("new", f"{REPLICA} --ip {new} {CHECKED} -v {tmp_path}:/tmp", SERVER)
        check(first, "new", passes=True)
        client.gets(steady, new)
        with client.undisturbed():
            first("kill -s HUP new")
        failed_at = check(first, "new", passes=False)
        unhealthy_s = client.gets(steady) - failed_at
        check(first, "new", passes=True)
        client.gets(steady, new)
        first("pause new")
        client.gets(steady)
        first("unpause new")  # podman resets the health
        check(first, "new", passes=True)
        client.gets(steady, new)
        first("stop -t 2 new")
        stopping_s = client.gets(steady) - (tmp_path / "signalled").stat().st_mtime
        with client.undisturbed():  # the result of the former run does not count
            first("start new")
        check(first, "new", passes=True)
        client.gets(steady, new)
    print(f"withdrawn: {unhealthy_s:.3f} s after the check, {stopping_s:.3f} s after the signal")
    assert max(unhealthy_s, stopping_s) < WITHDRAWN_S


async def test_a_pod_is_as_healthy_as_its_members(pair: Pair, tmp_path: Path) -> None:  # noqa: F811
    first, pod = pair[0], "10.40.0.99"
    with service(pair) as (client, steady):
        with client.undisturbed():
            first(f"pod create {REPLICA} --ip {pod} shop")
            first(f"create --pod shop --init-ctr always {CHECKED} {IMAGE} true")
            first(f"create --pod shop --name sidecar --stop-timeout 0 {IMAGE} sleep 3600")
            options = f"{CHECKED} --health-log-destination {tmp_path}"
            first(f"create --pod shop --name web {options} {IMAGE} sleep 3600")
            first("pod start shop")
        check(first, "web", passes=True)
        client.gets(steady, pod)
        with client.undisturbed():
            first(f"run --pod shop {IMAGE} true")
        check(first, "web", passes=False)
        client.gets(steady)
        check(first, "web", passes=True)
        client.gets(steady, pod)
        first("stop -t 0 web")
        client.gets(steady)


async def test_a_restarted_node_finds_the_running_containers(
    pair: Pair,  # noqa: F811
    sees_podman: str,
) -> None:
    first, new = pair[0], "10.40.0.99"
    with service(pair) as (client, steady):
        first.start("new", f"{REPLICA} --ip {new} {CHECKED}")
        await first.host.stop_weft()
        check(first, "new", passes=True)
        await first.host.start_weft(sees_podman, peers=[pair[1].host.address])
        client.gets(steady, new)
        check(first, "new", passes=False)
        client.gets(steady)


@pytest.mark.parametrize(
    "start",
    [
        f"run -d --name app --network shop --label weftnet.replica=true {IMAGE} sleep 3600",
        "pod create --network shop --label weftnet.replica=true app; podman pod start app",
    ],
    ids=["container", "pod"],
)
async def test_the_label_marks_a_replica(pair: Pair, start: str) -> None:  # noqa: F811
    for podman in pair:
        podman("network create -d weave shop")
        podman(start)
        podman.start("db", "--network shop")

    async def warnings() -> list[str]:
        lines = (await status(pair[0].host)).splitlines()
        return [line for line in lines if "container-name-twice" in line]

    await until(warnings, "the containers without the label are reported")
    (warning,) = await warnings()
    assert "db" in warning
    assert "app" not in warning
