"""Tests that leaving a setting out neither opens a node nor discards anything.

Ref: docs/guides/encryption.md#a-new-node, docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import json
import socket
from contextlib import closing
from pathlib import Path

import pytest

from tests.netns.node.test_changes import (
    hosts_of_their_own,
    is_connected,
    outcome,
    stored,
    until_reachable,
    weft,
)
from tests.netns.support import PASSWORD, Pinging, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.lab.host import Host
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

        static = f"--static {other.peers_path} --nickname {other.name}"
        for words in (first.address, "--adopt", static):
            line = (await weft(other, f"launch -d {words}", 1)).stderr.splitlines()[-1]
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
        *(pytest.param(each, marks=pytest.mark.daily) for each in ("password", "static")),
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
                "static": f"--static {host.peers_path}",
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
