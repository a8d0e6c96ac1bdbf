"""Tests that a container of Docker gets its own address back, and never that of another container.

Ref: docs/protocol/docker.md#the-container-of-a-request.
"""

from __future__ import annotations

import json

import anyio
import pytest

from tests.runtimes.docker import NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, SERVER, until_named, until_network
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio, pytest.mark.daily]

_RANGE6 = "--ipalloc-range6=fd00:32::/56"


class Addresses:
    """Watches the addresses of the containers on one network."""

    def __init__(self, docker: Docker, network: str) -> None:
        self._docker, self._network = docker, network
        self._holders: dict[str, str] = {}
        self._last: dict[str, tuple[str, str]] = {}

    async def changed(self, *names: str) -> set[str]:
        """Return which of these containers have new addresses. Fail if they had another holder."""
        changed = set()
        for name in names:
            shown = await self._docker("inspect", "-f", "{{json .NetworkSettings.Networks}}", name)
            endpoint = json.loads(shown)[self._network]
            both = endpoint["IPAddress"], endpoint["GlobalIPv6Address"]
            assert all(both)
            assert {self._holders.setdefault(each, name) for each in both} == {name}
            if self._last.get(name) != both:
                changed.add(name)
            self._last[name] = both
            await until_named(self._docker, f"{name}.{self._network}", both[0])
        return changed


@pytest.mark.parametrize("subnet", [(), ("--subnet=10.40.3.0/24",)], ids=["chosen", "given"])
async def test_containers_get_their_own_addresses(subnet):
    async with Lab(1, containers=0) as lab:
        (docker,) = await start_dockers(*lab.hosts)
        await docker.host.start_weft(_RANGE6, peers=[])
        await until_network(docker)
        version = await docker("version", "--format={{.Server.Version}}")
        names_containers = int(version.partition(".")[0]) >= 29
        for network in ("proxy", "back"):
            await docker(*OURS, "--ipv6", *(subnet if network == "proxy" else ()), network)
        proxy, back = Addresses(docker, "proxy"), Addresses(docker, "back")

        async def run(name, network="proxy"):
            await docker(
                "run", "-d", "--restart=always", f"--net={network}", f"--name={name}", *SERVER
            )

        await run("db", "back")
        await back.changed("db")
        for name in ("blog", "shop"):
            await run(name)
        await proxy.changed("blog", "shop")

        await docker("stop", "blog", "shop")
        await docker.host.stop_weft()
        await docker.host.start_weft(_RANGE6, peers=[])
        await until(lambda: _is_connected(docker), "the node has Docker's events")
        await run("mail")
        for name in ("shop", "blog"):
            await docker("start", name)
        assert await proxy.changed("blog", "shop", "mail") == {"mail"}

        await docker("rm", "-f", "blog")
        for name in ("wiki", "blog"):
            await run(name)
        assert await proxy.changed("blog", "wiki") == {"wiki"}

        await docker("network", "disconnect", "proxy", "shop")
        for name in ("db", "shop"):
            await docker("network", "connect", "proxy", name)
        assert await proxy.changed("db", "shop") == {"db"}

        everyone = ("blog", "shop", "mail", "wiki", "db")
        async with anyio.create_task_group() as tasks:
            for name in everyone:
                tasks.start_soon(docker, "restart", name)
        changed = await proxy.changed(*everyone)
        assert len(changed) < (1 if names_containers else len(everyone))

        # dockerd starts the containers before its API responds, as it does at boot.
        await docker.stop()
        await docker.start()
        changed = await proxy.changed(*everyone)
        assert not (changed and names_containers)
        assert not await back.changed("db")


async def _is_connected(docker: Docker) -> bool:
    return bool((await docker.host.report())["DockerDriver"]["Connected"])
