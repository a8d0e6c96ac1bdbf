"""Tests of how the node learns from a runtime that a container has ended.

These containers have addresses from the node, but another program attached them.
"""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

from tests.base.fake_clock import FakeClock
from tests.containers.attached_node import DEFAULT_SUBNET, NAME, RANGE
from tests.containers.runtimes.fake_docker import docker_at
from weftnet.containers.address_release import CheckAlive
from weftnet.containers.liveness.core import ContainerState
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.containers.liveness.sources import runtime_state, runtimes
from weftnet.containers.runtimes.api_client import EngineError
from weftnet.docker.engine import Engine
from weftnet.ipam.database import IpamStore
from weftnet.ipam.service import IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.state.store import StateStore

RUNS, STOPPED, GONE, OURS, RESTARTS, ASKS, UNCHECKED = (digit * 64 for digit in "1234567")


def state(pid: int) -> dict[str, Any]:
    return {"Id": "", "State": {"Pid": pid}}


@pytest.mark.slow
@pytest.mark.anyio
async def test_only_a_runtimes_response_ends_a_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    podman, docker = sockets = tmp_path / "podman", tmp_path / "docker"
    clock = FakeClock()
    monkeypatch.setattr("weftnet.ipam.service.time", SimpleNamespace(monotonic=clock.now))
    idents = {RUNS, STOPPED, GONE, OURS, RESTARTS, ASKS, UNCHECKED, "web1"}
    options = parse_ipam(RANGE, DEFAULT_SUBNET, "consensus=1").options(NAME, "host1", 1)

    async def released_after(seconds: float) -> set[str]:
        await watches.check()
        clock.advance(seconds)
        ipam._allocator.timeout(clock.now())
        await ipam.lookup(RUNS)  # waits for the commit
        return idents - dict(ipam.owned()).keys()

    with StateStore.open(f"{tmp_path}/") as file:
        ipam = IpamService(options, store := IpamStore(file))
        ipam.seed_ring()
        async with anyio.create_task_group() as tasks:
            await tasks.start(ipam.run)
            await ipam.allocate(GONE, is_container=True)  # as in an earlier run
            watches = CheckAlive(
                ipam, store.containers(), ContainerLiveness(), sockets, OURS.__eq__
            ).watches
            for ident in idents - {GONE}:
                await ipam.allocate(ident, is_container=ident != UNCHECKED)
            assert not await released_after(60)  # there is no runtime
            with docker_at(podman, {}, error="locked"), docker_at(docker, {RUNS: state(7)}):
                assert not await released_after(60)  # the containers may be podman's
            known = {RUNS: state(7), STOPPED: state(0), RESTARTS: state(0)}
            with docker_at(podman, {}), docker_at(docker, known):
                assert not await released_after(20)
            await ipam.allocate(ASKS, is_container=True)  # it has run again between two polls
            with docker_at(docker, known | {RESTARTS: state(8)}):
                assert await released_after(10) == {STOPPED, GONE}  # the first report counts
                assert await released_after(20) == {STOPPED, GONE, ASKS}
            assert {ident for ident in idents if ident in watches} == {RUNS, OURS, RESTARTS}
            tasks.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.anyio
async def test_podman_cannot_end_a_container_of_docker(tmp_path: Path) -> None:
    podman, docker = sockets = tmp_path / "podman", tmp_path / "docker"
    query = runtimes(sockets).query
    with docker_at(podman, {}):
        with docker_at(docker, {RUNS: state(7)}):
            assert (await query([RUNS]))[RUNS].state is ContainerState.RUNNING
        assert (await query([RUNS]))[RUNS].state is ContainerState.UNKNOWN
        with docker_at(docker, {}):
            assert (await query([RUNS]))[RUNS].state is ContainerState.GONE


def test_an_unreadable_socket_or_response_shows_no_end(tmp_path: Path) -> None:
    podman, docker = sockets = tmp_path / "podman", tmp_path / "docker"
    podman.symlink_to(podman)
    with docker_at(docker, {RUNS: {"Id": RUNS}}):
        assert runtime_state(sockets, GONE) is ContainerState.UNKNOWN
        assert runtime_state([docker], RUNS) is ContainerState.UNKNOWN
        with pytest.raises(EngineError):
            anyio.run(Engine(docker).networks)
