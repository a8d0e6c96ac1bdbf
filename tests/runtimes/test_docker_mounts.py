"""Tests of a dockerd whose mounts the node cannot see, as in Ubuntu's snap.

They also cover waits for a container that Docker never describes.

Ref: docs/protocol/docker.md#dockers-mount-namespace, #recovery.
"""

from __future__ import annotations

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker
from tests.runtimes.docker_driver import SERVER, address_of, fetch, until_named, until_network
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

ERROR = "[docker-container]"


@pytest.fixture
async def docker(monkeypatch):
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")
    async with Lab(1, containers=0) as lab:
        made = Docker(lab.hosts[0], ["--exec-root=/run/snap.docker"])
        made.wrapper = ("unshare", "--mount", "--propagation=slave")
        await made.start()
        await made.host.start_weft(peers=[])
        await until_network(made)
        yield made


async def until_resolves_itself(docker, name):
    """Wait for a name in the domain, which Docker's own resolver lacks."""

    async def resolves():
        return await docker("exec", name, *fetch(f"{name}.weave.local"), check=False)

    await until(resolves, f"{name} resolves its name")


async def until_error(host, text):
    """Wait until status and doctor have the error."""

    async def is_shown():
        lines = (await host.weft_status()).splitlines()
        return any(ERROR in line and text in line for line in lines)

    await until(is_shown, f"status says {text}")
    shown = await host.weft_command("doctor", "--http-addr", host.http_socket, check=False)
    assert any(line.startswith("fail") and text in line for line in shown.splitlines()), shown


async def until_no_error(host):
    async def is_gone():
        return ERROR not in await host.weft_status()

    await until(is_gone, "the error has ended")


@pytest.mark.daily
async def test_a_hidden_namespace_is_an_error_until_dockerd_is_found(docker):
    host, pid_file = docker.host, docker.host.run_path / "docker.pid"
    hidden = pid_file.rename(pid_file.with_name("elsewhere.pid"))
    await docker("run", "-d", "--net=weave", "--name=web", *SERVER)
    await until_error(host, "is not a network namespace; a dockerd with a mount namespace")

    hidden.rename(host.run_path / "snap.docker/docker.pid")
    await until_resolves_itself(docker, "web")
    await until_no_error(host)
    assert await docker("run", "--rm", "--net=weave", IMAGE, *fetch("web.weave.local"))

    await host.kill_weft()
    await host.start_weft(peers=[])
    assert await docker("exec", "web", *fetch("web.weave.local"))


@pytest.mark.daily
async def test_names_return_with_another_dockerd(docker):
    await docker("run", "-d", "--net=weave", "--name=web", "--restart=always", *SERVER)
    await until_resolves_itself(docker, "web")
    await docker.stop()
    await docker.start()
    await until_resolves_itself(docker, "web")
    await until_named(docker, "web", await address_of(docker, "web"))
    assert ERROR not in await docker.host.weft_status()


@pytest.mark.daily
async def test_a_container_that_docker_never_describes_is_an_error(docker):
    host = docker.host
    await host.stop_weft()
    moved = docker.socket.rename(docker.socket.with_name("other.sock"))
    await host.start_weft(peers=[])
    await docker("--host=unix:///run/other.sock", "run", "-d", "--net=weave", "--name=web", *SERVER)
    await until_error(host, "dockerd has to serve /var/run/docker.sock")
    moved.rename(docker.socket)
    await until_resolves_itself(docker, "web")
    await until_no_error(host)
