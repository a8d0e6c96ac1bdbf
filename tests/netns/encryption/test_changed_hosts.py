"""Tests of member hosts that are renamed, replaced, or launched with other options.

Ref: docs/guides/members.md. tests/members/test_host_names.py has the rules for names.
"""

from __future__ import annotations

import json

import pytest

from tests.netns.encryption.test_host_keys import until_warned, weft
from tests.netns.encryption.test_second_day import launch
from tests.netns.support import netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns(300)

SHARED = {
    "--port": "7783",
    "--ipalloc-range": "10.40.0.0/16",
    "--ipalloc-range6": "fd00:40::/96",
    "--ip-families": "ipv4",
    "--dns-domain": "example.test",
}
TYPED = [f"{option}={value}" for option, value in SHARED.items()]


async def restart(host: Host, *options: str) -> None:
    await host.stop_weft()
    await host.start_weft(*options, peers=[])


async def until_stored(host: Host, settings: dict[str, str]) -> None:
    path = host.run_path / "weft-shared"
    await until(lambda: path.exists() and json.loads(path.read_text()) == settings)


async def owners(host: Host) -> set[str]:
    return {each["Peer"] for each in (await host.report())["IPAM"]["Entries"]}


@pytest.mark.daily
async def test_one_command_replaces_a_host_and_can_be_repeated():
    async with Lab(4, containers=0) as lab:
        admin, dead, running, new = lab.hosts
        await admin.start_weft(peers=[])
        for host in (dead, running):
            await host.start_weft("--join", await admin.invite(), peers=[])
            await host.expose()
        await restart(running, "--nickname=web")
        await running.wait_established(2)
        assert "\nweb (joined as h3) " in await admin.ask_weft("members")
        assert "reply from web " in await admin.ask_weft("ping", "-c1", "h3")

        await dead.kill_weft()
        await new.start_weft("--nickname=h2", "--join", await admin.invite(), peers=[])
        await new.expose()
        await until_warned(admin, "has its nickname")
        for is_changed in (True, False):
            await admin.invite()
            done = await weft(admin, "revoke", "--gone", "--json", "h2")
            assert done.returncode == 0, done.stderr
            outcome = json.loads(done.stdout)
            assert (outcome["Hosts"], outcome["Owners"]) == ([f"{dead.peer_name}(h2)"], [])
            assert outcome["Changed"] is is_changed is ("have ended" in done.stderr)
            assert (await admin.report())["Members"]["Tokens"] == (not is_changed)
        assert "nothing has changed" in done.stderr
        assert f"{new.peer_name}(h2) has taken that host's place" in done.stderr

        done = await weft(admin, "revoke", "--gone", "web")
        assert (done.returncode, "(web) is reachable" in done.stderr) == (1, True)
        assert "(web) still owns addresses" in (await weft(admin, "revoke", "web")).stderr
        done = await weft(admin, "revoke", "--gone", "web")
        assert f"IPs taken over from {running.peer_name}" in done.stdout
        assert await owners(admin) == {str(admin.peer_name), str(new.peer_name)}


@pytest.mark.daily
async def test_a_host_that_is_down_is_known_by_its_last_nickname():
    async with Lab(2, containers=0) as lab:
        admin, host = lab.hosts
        await admin.start_weft(peers=[])
        await host.start_weft("--join", await admin.invite(), peers=[])
        await restart(host, "--nickname=web")
        await host.expose()
        await until(lambda: b'"web"' in (admin.run_path / "weft-members").read_bytes())
        await host.stop_weft()
        await restart(admin)
        assert f"{host.peer_name}(web)" in await admin.weft_status("ipam")
        removed = await weft(admin, "rmpeer", "web")
        assert f"run 'weft revoke {host.peer_name}'" in removed.stderr
        assert await owners(admin) == {str(admin.peer_name)}
        pinged = json.loads((await weft(admin, "ping", "--json", "web")).stdout)
        assert pinged["Name"] == str(host.peer_name)


@pytest.mark.daily
@pytest.mark.parametrize("release", [None, PREVIOUS])
async def test_every_member_keeps_the_shared_options_that_a_launch_leaves_out(release):
    code = release and await built(release)
    async with Lab(3, containers=0) as lab:
        first, typing, running = lab.hosts
        for host in lab.hosts:
            host.code = code
        await first.start_weft(*TYPED, peers=[])
        await typing.start_weft(*TYPED, "--join", await first.invite(), peers=[])
        await running.start_weft(*TYPED, peers=[])
        joined = await launch(running, *TYPED, "--join", await first.invite())
        assert joined.returncode == 0, joined.stderr

        for host in lab.hosts:
            if release:
                await host.stop_weft()
                host.code = None
                await host.start_weft(*TYPED, peers=[])
            await until_stored(host, SHARED)
            await restart(host)
            report = await host.report()
            assert (report["Router"]["Port"], report["DNS"]["Domain"]) == (7783, "example.test.")
            await host.wait_established(2)

        await restart(first, "--port=6783", "--ipalloc-range6=")
        await until_stored(first, {key: SHARED[key] for key in ("--ipalloc-range", "--dns-domain")})
        await restart(first)
        assert (await first.report())["Router"]["Port"] == 6783
