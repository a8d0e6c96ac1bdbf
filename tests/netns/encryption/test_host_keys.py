"""Tests of host keys on whole nodes: joining, revoking, and migrating from a password and back.

Ref: docs/protocol/members.md. tests/members has the admins, the partitions and the limits.
"""

from __future__ import annotations

import json
import shutil
import sys
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import anyio
import pytest

from tests.netns.encryption.test_eavesdrop import PAYLOAD_BYTES, occurrences, secrets, transfer
from tests.netns.encryption.test_renewal import until_counted
from tests.netns.mesh.routes import drop, until_route
from tests.netns.stopping import stopped
from tests.netns.support import PASSWORD, Pinging, counters, http_get, netns, proc_file
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base import timer_scale
from weftnet.control.paths.keeper import LOCKED
from weftnet.lab.container import Container
from weftnet.lab.host import BRIDGE, Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = netns()

#: A datagram to each address every two milliseconds.
_FLOOD = """
import socket, sys, time
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
while True:
    for address in sys.argv[1:]:
        udp.sendto(b"x", (address, 9))
    time.sleep(0.002)
"""


async def weft(host: Host, *words: str, stdin: bytes = b"") -> Completed:
    argv = (*weft_argv(), *words, "--http-addr", host.http_socket)
    return await host.run(*argv, check=False, stdin=stdin, env=weft_environment())


async def refusal(host: Host, *options: str, stdin: bytes = b"") -> str:
    """Return the one line with which a launch fails."""
    argv = (*host.launch_argv(peers=[]), *options)
    done = await host.run(*argv, check=False, stdin=stdin, env=weft_environment())
    assert done.returncode in (1, 78), done.stderr
    (line,) = (each for each in done.stderr.splitlines() if each.startswith("weft: "))
    assert "weft1" not in done.stderr.replace('"weft1"', "")
    return line


async def roles(host: Host) -> dict[str, str]:
    listed = json.loads(await http_get(host, "/members"))["Members"]
    return {each["NickName"]: each["Role"] for each in reversed(listed)}


async def until_warned(host: Host, text: str) -> None:
    async def is_warned() -> bool:
        return text in "\n".join((await host.report())["Warnings"] or ())

    await until(is_warned, f"{host.name} warns: {text}")


def has_tls_library(host: Host) -> bool:
    """Return whether control has loaded the library; files that are only pinned cannot execute."""
    mappings = proc_file(host.pids("control")[0], "maps").splitlines()
    return any(b" r-xp " in each and b"/cryptography/" in each for each in mappings)


@pytest.mark.smoke
async def test_two_commands_encrypt_a_network():
    async with Lab(2) as lab:
        first, second = lab.hosts
        await first.start_weft("--ipalloc-range=10.40.0.0/16", peers=[])
        assert not has_tls_library(first)
        invited = await weft(first, "invite")
        *words, token = invited.stdout.split()
        assert words == ["weft", "launch", "--detach", "--join"]
        (root_key,) = first.run_path.glob("weft-root-*.key")
        assert root_key.name in invited.stderr
        await second.start_weft(*words[3:], token, peers=[])
        assert first.mtu(BRIDGE) == second.mtu(BRIDGE) == 1414
        first.attach()
        await lab.wait_connected()

        one, other = lab.containers
        with first.capture() as capture:
            await transfer(one, other)
            packets = [packet.data for packet in capture.packets()]
        assert sum(map(len, packets)) > PAYLOAD_BYTES
        seen = occurrences(packets, secrets(one, other))
        assert {what for what, times in seen.items() if times > ("address" in what)} == set()

        status = await second.weft_status()
        assert "Protocol: weave 3\n" in status
        assert "Encryption: enabled\n" in status
        assert "Members: 2 with host keys (locked)\n" in status
        assert "[no-password]" not in status
        assert 'weft_members{role="member"} 1\n' in await http_get(second, "/metrics")
        assert "2 with host keys (locked)" in await http_get(second, "/ui")
        assert "ok    host keys        2 with host keys" in (await weft(second, "doctor")).stdout
        assert has_tls_library(second)
        assert b"/cryptography/" not in proc_file(second.pids("router")[0], "maps")
        for role in ("control", "router"):
            assert token.encode() not in proc_file(second.pids(role)[0], "cmdline")
            assert token.encode() not in proc_file(second.pids(role)[0], "environ")
        for host in lab.hosts:
            assert token not in host.weft.stderr()
            for path in host.run_path.glob("weft-*"):
                assert token.encode() not in path.read_bytes()
                assert path.stat().st_mode & 0o077 == 0

        # the inviter stays a configured peer, so a start needs no token, address or range
        await second.stop_weft()
        await second.start_weft(peers=[])
        await lab.wait_connected()
        assert (await second.addresses())["Range"] == "10.40.0.0/16"
        assert await second.weft_status("targets") == f"{first.address}\n"


async def test_tokens_that_fail_and_a_cloned_disk():
    async with Lab(3) as lab:
        inviter, member, other = lab.hosts
        await inviter.start_weft(peers=[])
        expired, token = await inviter.invite("--ttl=1ms"), await inviter.invite()
        assert "the token has expired" in await refusal(member, "--join", expired)
        assert "the token is truncated" in await refusal(member, "--join", token[:-9])
        await member.start_weft("--join", *textwrap.wrap(token, 40), peers=[])
        assert "the token is used" in await refusal(other, "--join", token)

        reusable = await inviter.invite("--uses=5")
        assert "several uses" in await refusal(other, "--join", reusable)
        taken = await refusal(
            other, "--join=-", "--name", member.peer_name, stdin=reusable.encode()
        )
        assert "the name is taken by the member" in taken
        # no failure has left the host with a record that it was encrypted
        await other.start_weft(peers=[inviter.address], attach=False)
        assert "the peer requires a host key" in await other.weft_status("connections")
        await until_warned(inviter, f"no connection with {other.address}: the peer has no host key")
        await other.stop_weft()

        for name in ("weft-host.key", "weft-members"):
            shutil.copy(member.run_path / name, other.run_path)
        assert "has the key of the member" in await refusal(other, inviter.address)
        await other.start_weft("--name", member.peer_name, peers=[], attach=False)
        await other.connect(inviter.address)
        for host in (other, inviter):
            await until_warned(host, "and its key, as on a cloned disk; find out which host")
        assert "as on a cloned disk" in await refusal(
            other, "--name", member.peer_name, "--join", token
        )
        assert (
            await other.run(
                "curl",
                "-s",
                "--unix-socket",
                other.http_socket,
                "-d",
                "{}",
                "http://x/members/leave",
            )
        ).stdout.strip() == "false"
        await other.stop_weft()

        own = ("--db-prefix", other.state_prefix, "--control-socket", other.control_socket)
        assert (await weft(other, "reset", "--force", *own)).returncode == 0
        chat = "".join(f"> {line}\u200b \r\n" for line in textwrap.wrap(f"`{reusable}`", 30))
        (other.run_path / "token").write_text(f"\ufeff{chat}")
        file = other.state_prefix.replace("weft-", "token")
        await other.start_weft("--join-file", file, peers=[], attach=False)
        assert await roles(inviter) == {"h1": "admin", "h2": "member", "h3": "member"}
        await other.wait_established(2)


@contextmanager
def flooding(source: Container, targets: list[Container]) -> Iterator[None]:
    for each in targets:  # or the source would fall silent when its ARP requests get no reply
        mac = each.read(f"/sys/class/net/{each.interface}/address").strip()
        source.ip(f"neigh replace {each.ipv4} lladdr {mac} dev {source.interface}")
    process = source.spawn(sys.executable, "-c", _FLOOD, *(each.ipv4 for each in targets))
    try:
        yield
    finally:
        process.close()


async def reached_by(source: Container, targets: list[Container]) -> list[bool]:
    """Return for each target whether a frame of the source arrives within a second."""
    mac = bytes.fromhex(source.read(f"/sys/class/net/{source.interface}/address").replace(":", ""))
    with ExitStack() as captures:
        each = [captures.enter_context(one.capture(one.interface)) for one in targets]
        await anyio.sleep(1)
        return [any(packet.data[6:12] == mac for packet in one.packets()) for one in each]


@pytest.mark.parametrize("trusted", [False, True], ids=["encrypted", "VXLAN"])
async def test_a_revoked_host_that_ignores_the_record_loses_every_path(trusted):
    options = ["--trusted-subnets=10.99.0.0/24"] if trusted else []
    overlay = "fastdp" if trusted else "sleeve"
    async with Lab(4) as lab:
        admin, by_path, relayed, lost = lab.hosts
        others, source = lab.containers[:3], lab.containers[3]
        await drop(by_path, f"ip saddr {lost.address} meta l4proto tcp")
        lab.partition(relayed, lost)
        await lab.start_weft(*options, keys=True)

        async def is_by_kernel() -> bool:
            (found,) = (one for one in await admin.connections() if one["Name"] == lost.peer_name)
            return found["Overlay"] == overlay

        with flooding(source, others):
            await until_route(by_path, lost, "direct", overlay=overlay)
            await until_route(lost, by_path, "direct", overlay=overlay)
            await until(is_by_kernel, f"the connection uses {overlay}")
            assert (await lost.path_to(relayed))["Route"] == "relayed"
            assert await reached_by(source, others) == [True] * 3

            # its router goes on sending with the keys that it has
            with stopped(lost, "control"):
                revoked = await admin.ask_weft("revoke", "h4")
                assert revoked == f"{lost.peer_name}(h4) is revoked\n"
                assert await reached_by(source, others) == [False] * 3

                standby = await by_path.stand_by(*options, peers=[])
                await by_path.hand_over(standby)
                await admin.kill_weft()
                await admin.start_weft(*options, peers=[])
            await until_warned(lost, "this host is revoked")
            await until_warned(admin, f"the key of {lost.peer_name}(h4) is revoked")
            assert await reached_by(source, others) == [False] * 3
            assert (await roles(by_path))["h4"] == "revoked"

            # the name returns with a new key, and without a restart
            argv = (*lost.launch_argv(peers=[]), "--join", await admin.invite())
            await lost.run(*argv, env=weft_environment())
            await lab.wait_connected()

        with stopped(relayed, "control"):
            unconfirmed = await weft(admin, "revoke", lost.peer_name)
        assert unconfirmed.returncode == 1
        assert f"not confirmed by {relayed.peer_name}(h3);" in unconfirmed.stderr


async def until_keyed(*hosts: Host) -> None:
    async def all_have_keys() -> bool:
        found = [each for host in hosts for each in await host.connections() if each["Name"]]
        return all(each["HostKey"] and each["State"] == "established" for each in found)

    await until(all_have_keys, "all connections have host keys")


@pytest.mark.alone
async def test_from_a_password_to_host_keys_under_traffic_and_back(monkeypatch):
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")  # keys are renewed every three seconds
    async with Lab(4) as lab:
        admin, one, other, old = lab.hosts
        await drop(one, f"ip saddr {other.address} meta l4proto tcp")
        old.code = WEAVE_NET
        await lab.start_weft(password=PASSWORD)
        hub, near, far, _ = lab.containers
        async with Pinging(hub, near) as by_connection, Pinging(near, far) as by_path:
            await until_route(one, other, "direct")
            invited = await weft(admin, "invite")
            assert f"need an update or a token: {old.peer_name}(h4)" in invited.stderr
            for host in (one, other):
                key = (await host.report())["Members"]["Key"]
                assert f"{key[:20]}  {host.peer_name}({host.name})" in invited.stderr
            assert "run 'weft admin lock' first" in (await weft(admin, "revoke", "h2")).stderr
            assert (await weft(admin, "admin", "approve", "--yes")).returncode == 0
            assert (
                f"have no key: {old.peer_name}(h4)" in (await weft(admin, "admin", "lock")).stderr
            )
            assert (await hub.ping(old.containers[0], count=2)).ok

            async def has_left() -> bool:
                return "keyless" not in (await roles(admin)).values()

            await old.stop_weft()
            await until(has_left, "the old host has left the admin's topology")
            await until_keyed(admin, one, other)
            assert (await weft(admin, "admin", "lock")).returncode == 0
            await until(lambda: LOCKED in one.weft.stderr() + other.weft.stderr(), "the path ends")
            await until_route(one, other, "direct")
            await until_counted(one, "keys_renewed", 4)
        assert max(by_connection.longest_gap_s, by_path.longest_gap_s) < 1
        assert (await counters(one))["keys_expired"] == 0

        await old.start_weft(peers=[admin.address], password=PASSWORD)
        await until_warned(admin, f"no connection with {old.address}: the peer has no host key")
        assert not (await hub.ping(old.containers[0], count=1)).ok

        async with Pinging(hub, near) as back:
            assert (await weft(admin, "admin", "unlock")).returncode == 0
            await old.connect(admin.address)
            standby = await one.stand_by("--no-host-keys", peers=[admin.address])
            await one.hand_over(standby)
            await lab.wait_connected()
        assert back.longest_gap_s < 1
        assert not (one.run_path / "weft-members").exists()
        assert not has_tls_library(one)

        await other.stop_weft()
        other.code = WEAVE_NET
        await other.start_weft(peers=[admin.address], password=PASSWORD)
        await lab.wait_connected()


async def test_an_open_network_needs_a_token_for_each_host():
    async with Lab(3) as lab:
        admin, one, other = lab.hosts
        await lab.start_weft()
        async with Pinging(*lab.containers[:2]) as ping:
            await weft(admin, "invite")
            assert await roles(admin) == {"h1": "admin", "h2": "keyless", "h3": "keyless"}
            for host in (one, other):
                assert "Encryption: disabled" in await admin.weft_status()
                argv = (*host.launch_argv(peers=[]), "--join=-")
                token = (await admin.invite()).encode()
                await host.run(*argv, stdin=token, env=weft_environment())
                await lab.wait_connected()
            await until_keyed(admin, one, other)
            assert (await weft(admin, "admin", "lock")).returncode == 0
            await ping.back()
        assert "Encryption: enabled" in await other.weft_status()
        assert all(each["Encrypted"] for each in await other.connections())
        assert "bridge repaired" not in other.weft.stderr()

        await other.stop_weft()
        assert "has had host keys" in await refusal(other, "--no-host-keys")
