"""Tests that leftovers of Weave Net's proxy and Swarm plugin in a real Docker are reported.

Each report must name the remedy.
"""

from __future__ import annotations

import json

import anyio
import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

PROXY = {"DOCKER_HOST": "unix:///var/run/weave/weave.sock"}
NAMED = "wait for it at their next start: db (created), web"


async def weft(host: Host, *words: str, env: dict[str, str] | None = None) -> Completed:
    environment = weft_environment() | (env or {})
    return await host.run(*weft_argv(), *words, check=False, env=environment, timeout_s=120)


async def start_as_the_proxy_did(docker: Docker) -> None:
    waiter = docker.host.run_path / "weavewait" / "w"
    waiter.parent.mkdir()
    waiter.write_text('#!/bin/sh\nexec "$@"\n')
    waiter.chmod(0o755)
    await docker.host.run("cp", "-a", "/run/weavewait", "/var/lib/")
    proxied = ("-v", "/var/lib/weavewait:/w:ro", "--entrypoint", "/w/w", IMAGE, "sleep", "999")
    await docker("run", "-d", "--name", "web", *proxied)
    await docker("create", "--name", "db", *proxied)
    await docker("create", "--name", "other", "--link", "web:a", IMAGE, "ls", "/w/w")


async def test_dependents_are_named_and_docker_is_notified() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        (docker,) = await start_dockers(host)
        await start_as_the_proxy_did(docker)
        doctor = await weft(host, "doctor", "--json", env=PROXY)
        checks = {each["Name"]: each for each in json.loads(doctor.stdout)}
        assert checks["Docker proxy"]["Detail"].endswith(NAMED)
        assert "--net=weave" in checks["Docker proxy"]["Remedy"]
        assert checks["DOCKER_HOST"]["State"] == "warn"
        assert "Swarm plugin" not in checks

        await host.run("mount", "-t", "tmpfs", "tmpfs", "/var/log")
        launched = await weft(host, "launch", "--adopt", "--no-password", "--detach")
        assert launched.returncode == 0, launched.stderr
        assert NAMED in launched.stderr
        with anyio.fail_after(60):
            while NAMED not in (await host.run("cat", "/var/log/weft.log")).stdout:  # noqa: ASYNC110
                await anyio.sleep(0.1)
        for words in (["ps"], ["run", IMAGE, "true"], ["inspect", "web"], ["version"], ["info"]):
            done = await docker.run(*words, check=False, env=PROXY)
            assert done.returncode
            assert "this is not Docker; unset DOCKER_HOST" in done.stdout + done.stderr
        assert (await weft(host, "stop")).returncode == 0
