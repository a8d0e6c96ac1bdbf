"""Tests that the guides show the real output for two hosts and one Docker container."""

from __future__ import annotations

import shlex
from functools import partial

import pytest
from anyio import from_thread, to_thread

from tests.docs.pages import Page, Step
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, TIMEOUT_S, start_dockers
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

#: Each page continues with the network that the page before it has left.
PAGES = (
    Page("guides/peers.md"),
    Page("guides/containers.md"),
    Page("guides/host-access.md"),
    Page("guides/dns.md"),
)


@pytest.mark.daily
async def test_the_guides_show_what_the_commands_print() -> None:
    async with Lab(2, containers=0) as lab:
        (docker,) = await start_dockers(lab.hosts[0])
        for host in lab.hosts:
            host.sysctl({"net/ipv4/ip_forward": 1})
            await host.start_weft(peers=[])
        await docker("run", "-d", "--name", "web1", IMAGE, "sleep", "999")

        async def run(step: Step) -> str:
            (host,) = (each for each in lab.hosts if each.name == step.host)
            script = f'exec 2>&1; weft() {{ {shlex.join(weft_argv())} "$@"; }}; {step.command}'
            env = weft_environment() | {"WEAVE_HTTP_ADDR": host.http_socket}
            done = await host.run("bash", "-c", script, check=False, env=env, timeout_s=TIMEOUT_S)
            return done.stdout

        for page in PAGES:
            await to_thread.run_sync(page.replay, partial(from_thread.run, run))
