"""Tests that ``weft doctor`` uses the node's stored and running options, not its own defaults."""

from __future__ import annotations

import json

import pytest

from tests.netns.support import netns
from weftnet.cli.launch.stored import GUEST_FILE
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

PRIVATE = "mount -t tmpfs own /var/log; mount -t tmpfs own /var/lib; mkdir /var/lib/weave"


async def weft(host, *words):
    argv = (*weft_argv(), *words)
    return await host.run(*argv, check=False, env=weft_environment(), timeout_s=120)


async def problems(host):
    checks = json.loads((await weft(host, "doctor", "--json")).stdout)
    return {each["Name"]: each for each in checks if each["State"] != "ok"}


async def store(host, arguments):
    await host.run("sh", "-c", 'echo "WEFT_ARGS=\\"$1\\"" >"$0"', str(GUEST_FILE), arguments)


@pytest.mark.daily
async def test_the_doctor_reads_the_options_as_a_launch_does():
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await host.run("sh", "-ec", PRIVATE)
        host.sysctl({"net/ipv4/ip_forward": 1})
        host.ip(
            f"route add 10.40.1.0/24 dev {host.uplink}", f"route add 10.1.0.0/24 dev {host.uplink}"
        )
        assert (await problems(host)).keys() == {"overlap"}
        good = "--ipalloc-range 10.0.0.0/12 --allow-overlap 10.1.0.0/24"
        await store(host, good)
        assert await problems(host) == {}
        assert (await weft(host, "launch", "--detach")).returncode == 0
        try:
            assert (await weft(host, "expose")).returncode == 0
            web = lab.new_guest(host, "web")
            assert (await weft(host, "attach", "--pid", str(web.pid), "web")).returncode == 0
            assert await problems(host) == {}
            for mistake, named in (
                ("--metrics-adr 0.0.0.0:6782", "--metrics-adr"),
                ("--password-file /var/lib/weave/gone", "/var/lib/weave/gone"),
                ("--host 192.0.2.77", "192.0.2.77"),
                ("--trusted-subnets 10.0.0.0/33", "10.0.0.0/33"),
            ):
                await store(host, f"{good} {mistake}")
                (found,) = (await problems(host)).values()
                assert (found["Name"], found["State"]) == ("options", "fail")
                assert named in found["Detail"]
        finally:
            await weft(host, "stop")

        # the range is now that of the state file, and another one is no remedy
        await store(host, "")
        found = await problems(host)
        assert found.keys() == {"node", "overlap"}
        assert "10.0.0.0/12" in found["overlap"]["Detail"]
        assert "--ipalloc-range" not in found["overlap"]["Remedy"]
