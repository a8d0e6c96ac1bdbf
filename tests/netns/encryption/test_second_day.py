"""Tests of host keys in later operation: repeated commands, hosts that leave, and other releases.

Ref: docs/guides/members.md. tests/members/test_life.py has all orders of these steps.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.lab.nat import put_behind_nat
from tests.netns.encryption.test_host_keys import refusal, roles, until_warned, weft
from tests.netns.support import PASSWORD, netns, until_logged
from tests.releases import PREVIOUS, built
from tests.waiting import SLOW_STOP
from weftnet.cli.removal import Membership
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = netns(300)

OWN = ("--ipalloc-range=10.40.0.0/16", "--dns-domain=example.test", "--port=7783")


async def launch(host: Host, *options: str) -> Completed:
    argv = (*host.launch_argv(peers=[]), *options)
    return await host.run(*argv, check=False, env=weft_environment())


async def reset(host: Host) -> Completed:
    own = ("--db-prefix", host.state_prefix, "--control-socket", host.control_socket)
    done = await weft(host, "reset", *own)
    assert done.returncode == 0, done.stderr
    await host.stop_weft()
    return done


@asynccontextmanager
async def detaching(host: Host) -> AsyncIterator[None]:
    """Give a host a log of its own for ``--detach``, and stop its node at the end."""
    await host.run("mount", "-t", "tmpfs", "log", "/var/log")
    try:
        yield
    finally:
        with anyio.CancelScope(shield=True):
            stop = (*weft_argv(), "stop", "--control-socket", host.control_socket)
            await host.run(*stop, env=weft_environment())


async def test_a_launch_takes_the_networks_options_and_can_be_repeated():
    async with Lab(2, containers=0) as lab, detaching(lab.hosts[1]):
        admin, host = lab.hosts
        await admin.start_weft(*OWN, peers=[])
        token = await admin.invite("--ttl=1d")
        assert "a token is no peer" in await refusal(host, token)
        other = await refusal(host, "--join", token, "--ipalloc-range=10.41.0.0/16")
        assert "the network has 10.40.0.0/16, but this host 10.41.0.0/16" in other
        await reset(host)
        host.ip(f"route add 10.40.7.0/24 dev {host.uplink}")
        assert "overlaps this host's route 10.40.7.0/24" in await refusal(host, "--join", token)
        host.ip("route del 10.40.7.0/24")
        await host.start_weft(peers=[])
        assert "run 'weft stop', and then" in await refusal(host, "--join", token)
        await host.stop_weft()

        joined = await launch(host, "--detach", "--join", token)
        assert joined.returncode == 0, joined.stderr
        assert [each["State"] for each in await host.connections()] == ["established"]
        report = await host.report()
        assert (report["IPAM"]["Range"], report["Router"]["Port"]) == ("10.40.0.0/16", 7783)
        assert report["DNS"]["Domain"] == "example.test."

        assert (await launch(admin, "--join", token)).returncode == 0
        await admin.stop_weft()
        before = (host.run_path / "weft-members").read_bytes()
        for options in (("--join", token), ()):
            assert (await launch(host, "--detach", *options)).returncode == 0
        differing = await launch(host, "--trusted-subnets=10.0.0.0/8", "--join", token)
        assert (differing.returncode, "with 'weft set'" in differing.stderr) == (1, True)
        assert (await host.report())["Pids"] == report["Pids"]
        assert (host.run_path / "weft-members").read_bytes() == before

        changed = await launch(host, "--detach", "--trusted-subnets=10.0.0.0/8", "--join", token)
        assert changed.returncode == 0, changed.stderr
        router = (await host.report())["Router"]
        assert (router["TrustedSubnets"], router["Port"]) == (["10.0.0.0/8"], 7783)


async def test_a_used_token_does_not_undo_a_new_root_key():
    async with Lab(3, containers=0) as lab:
        stolen, admin, host = lab.hosts
        await stolen.start_weft(peers=[])
        await admin.start_weft("--join", await stolen.invite(), peers=[])
        old, unused = await stolen.invite(), await stolen.invite()
        await host.start_weft("--join", old, peers=[])
        await host.wait_established(2)
        assert (await weft(admin, "admin", "new-root", "--yes")).returncode == 0
        moved = await launch(host, "--join", await admin.invite())
        assert (moved.returncode, f"{stolen.peer_name}(h1)" in moved.stderr) == (0, True)

        await host.stop_weft()
        assert f"would leave {admin.peer_name}(h2)" in await refusal(host, "--join", unused)
        await host.start_weft("--join", old, peers=[])
        await until_warned(host, f"no connection with {stolen.address}")
        assert await roles(host) == {"h2": "admin", "h3": "member"}


async def test_one_command_removes_a_host():
    async with Lab(4, containers=0) as lab:
        first, admin, leaving, last = lab.hosts
        await lab.start_weft(keys=True, connect_timeout_s=None)
        await last.wait_established(3)
        await first.expose()
        assert (await weft(first, "admin", "add", "h2")).returncode == 0
        await admin.invite()
        assert SLOW_STOP.sub("", (await reset(leaving)).stderr) == ""
        assert await roles(admin) == {"h1": "admin", "h2": "admin", "h4": "member"}
        assert (await admin.report())["Members"]["Tokens"] == 1
        assert "key-refused" not in await admin.weft_status()
        # the operator's word counts for a host at a former member's address
        await admin.connect(leaving.address)
        await anyio.sleep(3)  # the time after which the node compares its peers with the list
        assert leaving.address in await admin.weft_status("targets")
        await admin.forget(leaving.address)

        await first.kill_weft()
        (root,) = first.run_path.glob("weft-root-*.key")
        words = ("admin", "remove", "--revoke", "--keep=all", "--root-key=-", "h1")
        removed = await weft(admin, *words, stdin=root.read_bytes())
        assert removed.returncode == 0, removed.stderr
        assert (await weft(admin, *words, stdin=root.read_bytes())).returncode == 0
        assert f"run 'weft rmpeer {first.peer_name}'" in removed.stderr
        assert "all tokens from before the revocation have ended" in removed.stderr
        listed = json.loads(await admin.ask_weft("invite", "--list", "--json"))
        assert [each["State"] for each in listed] == ["ended by a revocation"]
        assert await admin.weft_status("targets") == await last.weft_status("targets") == ""
        await last.stop_weft()
        await last.start_weft(peers=[first.address])
        await last.wait_established(1)
        assert await last.weft_status("targets") == ""

        assert "refuse Weave Net" in Membership(f"{admin.run_path}/weft-").locked_out()
        assert "this host is the only admin of" in (await reset(admin)).stderr
        assert "all admins have left" in (await weft(last, "invite")).stderr


@pytest.mark.daily
async def test_hosts_join_an_inviter_behind_nat():
    async with Lab(3, containers=0) as lab:
        home, public, other = lab.hosts
        await put_behind_nat(lab, [home])
        await home.start_weft(peers=[])
        await home.connect(public.address)
        await public.start_weft("--join", await home.invite(), peers=[])
        await public.wait_established(1)
        await other.start_weft("--join", await home.invite(), peers=[public.address])
        await public.wait_established(2)
        assert await other.weft_status("targets") == f"{public.address}\n"
        await until_logged(home, f"via={public.peer_name}")


@pytest.mark.daily
async def test_an_invitation_names_the_password_while_the_network_needs_it():
    async with Lab(3, containers=0) as lab:
        keyless, admin, host = lab.hosts
        await keyless.start_weft("--no-host-keys", peers=[], password=PASSWORD)
        await admin.start_weft(peers=[keyless.address], password=PASSWORD)
        await admin.wait_established(1)
        invited = await weft(admin, "invite")
        assert "add --password-file FILE" in invited.stderr
        await host.start_weft(*invited.stdout.split()[-2:], peers=[])
        await until_warned(host, "give it the network's password")


async def test_tokens_and_lists_mix_with_the_preceding_release():
    code = await built(PREVIOUS)
    async with Lab(4, containers=0) as lab:
        old, new, leaving, late = lab.hosts
        old.code = late.code = code
        await old.start_weft(peers=[])
        used = await old.invite()
        await new.start_weft("--join", used, peers=[])
        assert (await weft(old, "admin", "add", "h2")).returncode == 0
        await leaving.start_weft("--join", await new.invite(), peers=[])
        late_token = await new.invite()
        await late.start_weft("--join", late_token, peers=[])
        await late.wait_established(3)

        revoked = await weft(new, "revoke", "h3")
        assert revoked.returncode == 0
        assert "have ended, on every admin" in revoked.stderr
        assert (await roles(old))["h3"] == (await roles(late))["h3"] == "revoked"

        # an upgraded host ignores its used token, and a rollback reads what it then writes
        for release, options in ((None, ("--join", late_token)), (code, ())):
            await late.stop_weft()
            late.code = release
            await late.start_weft(*options, peers=[])
            assert (await roles(late))["h4"] == "member"
