"""Containers that others attach, with addresses from here: a runtime says when they have ended."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import anyio

from tests.containers.runtimes.fake_docker import docker_at
from weftnet.containers.runtimes.unmanaged import UnmanagedContainers

RUNS, STOPPED, GONE, OURS = (digit * 64 for digit in "1234")


class FakeAllocator:
    """Records the allocator's notifications."""

    def __init__(self) -> None:
        self.events: list[tuple[str, str]] = []

    def container_died(self, ident: str) -> None:
        self.events.append(("died", ident))

    def container_started(self, ident: str) -> None:
        self.events.append(("started", ident))


def state(pid: int) -> dict[str, Any]:
    return {"Id": "", "State": {"Pid": pid}}


def test_only_a_runtimes_response_ends_a_container(tmp_path: Path) -> None:
    podman, docker = tmp_path / "podman", tmp_path / "docker"
    allocator = FakeAllocator()
    idents = [RUNS, STOPPED, GONE, OURS, "web1"]
    watch = UnmanagedContainers(
        allocator, lambda: idents, lambda ident: ident == OURS, [podman, docker]
    )
    anyio.run(watch.poll)
    assert allocator.events == []  # there is no runtime
    with docker_at(podman, {}, error="database is locked"), docker_at(docker, {RUNS: state(7)}):
        anyio.run(watch.poll)
    assert allocator.events == []  # it may be podman's
    known = {RUNS: state(7), STOPPED: state(0)}
    with docker_at(podman, {}), docker_at(docker, known):
        for _ in range(2):  # each death is reported once: the last one counts
            anyio.run(watch.poll)
    assert allocator.events == [("died", STOPPED), ("died", GONE)]
    allocator.events.clear()
    with docker_at(docker, {RUNS: state(7), STOPPED: state(8)}):
        anyio.run(watch.poll)
    assert allocator.events == [("started", STOPPED)]
