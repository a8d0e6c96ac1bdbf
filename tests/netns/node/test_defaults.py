"""Tests that leaving a setting out neither opens a node nor discards anything.

Ref: docs/guides/encryption.md#a-new-node, docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import json
import socket
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.netns.mesh.test_peers_file import peers_file
from tests.netns.node.test_changes import (
    hosts_of_their_own,
    is_connected,
    outcome,
    stored,
    until_reachable,
    weft,
)
from tests.netns.support import PASSWORD, Pinging, attachment, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns(400)

CHOICES = ("--join", "--password-file", "--no-password")


async def report(host: Host) -> dict:
    return json.loads((await weft(host, "report --json")).stdout)


async def is_refused(stranger: Host) -> bool:
    assert not await is_connected(stranger)
    return "requires a host key" in (await weft(stranger, "status connections")).stdout


async def token(admin: Host) -> str:
    return json.loads((await weft(admin, "invite --json")).stdout)["Token"]


async def test_a_new_node_admits_only_invited_hosts() -> None:
    async with hosts_of_their_own(2) as lab:
        first, other = lab.hosts
        await weft(first, "launch -d")
        await weft(first, "stop")
        await weft(first, "launch -d")  # its state does not make it an open node
        assert (await report(first))["Members"]["Locked"]

        static = f"--static {other.write_peers(peers_file(lab.hosts))} --nickname {other.name}"
        for words, code in {first.address: 1, "--adopt": 1, static: 78}.items():
            line = (await weft(other, f"launch -d {words}", code)).stderr.splitlines()[-1]
            assert all(each in line for each in CHOICES), words
        await weft(other, f"launch -d --no-password {first.address}")
        await until(lambda: is_refused(other), "the refusal of the stranger")

        await weft(other, f"launch -d --join {await token(first)}")
        assert (await report(first))["Members"]["Locked"]
        assert await is_connected(first)


@pytest.mark.daily
@pytest.mark.parametrize("choice", ["join", "password", "password after invite", "no password"])
async def test_a_choice_replaces_the_locked_network(choice: str) -> None:
    async with hosts_of_their_own(2) as lab:
        first, other = lab.hosts
        for host in lab.hosts:
            await weft(host, "launch -d")
            password = host.write_password(PASSWORD)
        for words in (f"launch -d {first.address}", f"set {first.address}"):
            assert "--no-password" in (await weft(other, words, 78)).stderr
        if choice == "join":
            await weft(other, f"launch -d --join {await token(first)} {first.address}")
        else:
            if choice == "password after invite":
                await token(other)
            how = "--no-password" if choice == "no password" else f"--password-file {password}"
            await weft(first, f"launch -d {how}")
            await weft(other, f"launch -d {how} {first.address}")
        await until(lambda: is_connected(other), "the connection")
        await weft(other, "stop")
        await weft(other, "launch -d")
        await until(lambda: is_connected(other), "the connection after a restart")
        assert (await report(other))["Router"]["Encryption"] == (choice != "no password")


@pytest.mark.daily
async def test_a_failed_launch_does_not_open_the_node() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        wrong = "--http-addr 0.0.0.0:6784"
        await weft(host, f"launch -d --password-file {host.write_password(PASSWORD)} {wrong}", 1)
        await weft(host, "launch -d")
        assert (await report(host))["Members"]["Locked"]
        await weft(host, f"set --no-password {wrong}", 1)
        await weft(host, "stop")
        await weft(host, "launch -d")
        assert (await report(host))["Members"]["Locked"]


async def test_a_state_file_without_its_keys_does_not_open_the_node() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, "launch -d")
        await token(host)
        await host.run("ip", "netns", "add", "db")
        await weft(host, "attach --netns /run/netns/db db")
        await weft(host, "stop")
        await host.run("sh", "-c", "mkdir /var/lib/new; cp /var/lib/weave/*data.db* /var/lib/new")
        assert "move" in (await weft(host, "set --db-prefix /var/lib/new/weft-", 1)).stderr
        await host.run("sh", "-c", "rm -r /var/lib/weave/*; cp /var/lib/new/* /var/lib/weave")
        await weft(host, "launch -d")
        assert (await report(host))["Members"]["Locked"]


async def test_a_standby_keeps_the_command_line_of_a_node_in_the_foreground() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        launch = partial(host.spawn, *weft_argv(), "launch", env=weft_environment())
        launch("--no-password", "--nickname=db", "--no-discovery")
        await until(partial(_responds, host), "the node")
        before = await report(host)
        launch("--resume", "--standby", "--ready-file=/run/ready")
        await until(partial(_has_file, host, "/run/ready"), "the standby")
        await weft(host, "stop")
        await until(partial(_responds, host), "the successor")
        after = await report(host)
        assert after["Pids"]["Control"] != before["Pids"]["Control"]
        assert (after["Router"]["NickName"], after["Router"]["PeerDiscovery"]) == ("db", False)


async def _responds(host: Host) -> bool:
    return (await host.run(*weft_argv(), "status", check=False)).returncode == 0


async def _has_file(host: Host, path: str) -> bool:
    return (await host.run("test", "-e", path, check=False)).returncode == 0


async def test_a_launch_drops_no_option_and_containers_keep_their_range() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, "launch -d --no-password --port-security")
        await host.run("ip", "netns", "add", "db")
        await weft(host, "attach --network shop --netns /run/netns/db db")
        await weft(host, "set 192.0.2.7")
        before, name = await stored(host), (await report(host))["Router"]["Name"]
        for words, omitted in {
            "launch -d --mtu 1376": "192.0.2.7 --port-security",
            "launch --mtu 1376": "192.0.2.7 --port-security",
            "launch -d --port-security 192.0.2.8": "192.0.2.7",
        }.items():
            assert f"leaves out {omitted}, stored" in (await weft(host, words, 1)).stderr
        await weft(host, "stop")
        other = "--ipalloc-range 10.48.0.0/12 --name ce:00:00:00:00:09"
        assert "is not applied" in (await weft(host, f"set {other}", 1)).stderr
        assert await stored(host) == before

        launch = f"launch -d --port-security=false {other} 192.0.2.7"
        assert "is not applied" in (await weft(host, launch, 1)).stderr
        found = await report(host)
        assert (found["IPAM"]["Range"], found["Router"]["Name"]) == ("10.32.0.0/12", name)
        assert "--ipalloc-range is not applied" in (await weft(host, "status")).stdout
        assert "isolated" in (await weft(host, "network ls")).stdout
        assert await stored(host) == 'WEFT_ARGS="192.0.2.7"\n'


@pytest.mark.daily
async def test_the_range_changes_once_the_containers_are_detached() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, "launch -d")
        await host.run("ip", "netns", "add", "db")
        await weft(host, "attach --netns /run/netns/db db")
        for words in ("--ipalloc-range=", "--ipalloc-range=10.48.0.0/12"):
            assert "need 10.32.0.0/12" in (await weft(host, f"set {words}", 1)).stderr
        assert "are on weave" in (await weft(host, "set --weave-bridge other", 1)).stderr
        await weft(host, "detach db")
        await weft(host, "set --ipalloc-range=10.48.0.0/12")
        assert (await report(host))["IPAM"]["Range"] == "10.48.0.0/12"


def connect(lab: Lab) -> tuple[socket.socket, socket.socket]:
    """Return both ends of a TCP connection between the two containers."""
    client, server = lab.containers
    with server.call(lambda: socket.create_server((server.address, 7007))) as listener:
        near = client.call(lambda: socket.create_connection((server.address, 7007), 30))
        return near, listener.accept()[0]


@pytest.mark.alone
@pytest.mark.parametrize(
    "kind",
    [
        "open",
        "keys",
        pytest.param("password", marks=pytest.mark.daily),
    ],
)
async def test_a_network_of_0_6_0_is_upgraded_and_rolled_back_host_by_host(kind: str) -> None:
    async with hosts_of_their_own(2) as lab:
        first = lab.hosts[0]
        for host in lab.hosts:
            host.code = await built(PREVIOUS)
            how = {
                "open": first.address,
                "keys": "",
                "password": f"--password-file {host.write_password(PASSWORD)} {first.address}",
            }[kind]
            if kind == "keys" and host is not first:
                how = f"--join {await token(first)}"
            await weft(host, f"launch -d --nickname {host.name} {how}")
            host.attach()
        await until_reachable(lab)
        near, far = connect(lab)

        async def change_release(code: Path | None, version: str) -> None:
            for host in lab.hosts:
                host.code = code
                async with Pinging(*lab.containers) as ping:
                    assert (await outcome(host, "launch -d"))["Node"] == "restarted"
                assert ping.missing == []
                near.sendall(b"x")
                assert far.recv(1) == b"x"
                found = await report(host)
                assert found["Version"] == version
                assert found["Router"]["Encryption"] == (kind in ("keys", "password"))

        with closing(near), closing(far):
            far.settimeout(30)
            previous = first.code
            await change_release(None, VERSION)
            await weft(first, "stop")
            await weft(first, "launch -d")
            await until_reachable(lab)
            assert (await report(first))["Router"]["Encryption"] == (kind in ("keys", "password"))
            await change_release(previous, "0.6.0")


async def is_kept_out(stranger: Host, node: Host) -> bool:
    """Return whether ``node`` has refused a connection of ``stranger`` before any handshake."""
    assert stranger.name not in (await weft(node, "status peers")).stdout
    return "failed" in (await weft(stranger, "status connections")).stdout


@pytest.mark.daily
async def test_a_static_network_of_0_6_0_is_upgraded_and_rolled_back() -> None:
    """The commands stay the same. Hosts of different releases do not reach each other."""
    async with hosts_of_their_own(3) as lab:
        *listed, stranger = lab.hosts
        first = listed[0]
        stranger.containers.clear()
        released, text = await built(PREVIOUS), "mtu = 1410\n" + peers_file(listed)
        for host in listed:
            host.code = released
            await weft(host, f"launch -d --nickname {host.name} --static {host.write_peers(text)}")
            host.attach()
        await until_reachable(lab)
        before = [attachment(each) for each in lab.containers]
        near, far = connect(lab)
        with closing(near), closing(far):
            far.settimeout(60)
            for code in (None, released, None):
                for host in listed:
                    host.code = code
                    assert (await outcome(host, "launch -d"))["Node"] == "restarted"
                await until_reachable(lab)
                near.sendall(b"x")
                assert far.recv(1) == b"x"
                protocol = (await report(first))["Router"]["Protocol"]
                assert protocol == ("static" if code else "weave")
        assert [attachment(each) for each in lab.containers] == before
        await weft(first, "stop")
        await weft(first, "launch -d")
        await until_reachable(lab)

        await weft(stranger, f"launch -d --nickname {stranger.name} --no-password {first.address}")
        await until(lambda: is_kept_out(stranger, first), "the refusal of the stranger")
        await weft(first, "set --unset static")
        assert (await report(first))["Members"]["Locked"], "without its file it is not open either"


@pytest.mark.daily
async def test_a_static_node_of_0_6_0_starts_after_a_reboot() -> None:
    """That release leaves only its stored options. The host has a route to the default range."""
    async with hosts_of_their_own(2) as lab:
        for host in lab.hosts:
            host.ip("route add 10.32.0.0/16 dev eth0")
            host.code = await built(PREVIOUS)
            path = host.write_peers(peers_file(lab.hosts))
            await weft(host, launch := f"launch -d --nickname {host.name} --static {path}")
            await weft(host, "stop")
            host.ip("link delete vethwe-bridge", "link delete weave")
            host.code = None
            await weft(host, launch if host.index == 1 else "launch -d")
            host.attach()
        await until_reachable(lab)
        assert not (await report(lab.hosts[0])).get("IPAM")
