"""Tests of hosts that join the same LAN: one connection stays, and no frame circulates.

::

    container ══ weave ══ lan ── lan0 ───────── lan0 ── lan ══ weave ══ container
                   └────────────── the network ───────────────┘
"""

from __future__ import annotations

import json
import socket
from collections.abc import AsyncIterator
from functools import partial

import anyio
import pytest

from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

VETH_PAIR = "vethwebllan"
#: What a frame of ours is known by; IEEE 802 leaves this type to experiments, too.
TYPE = 0x88B6
#: Little enough for a storm to leave the machine its processors.
SLOW = "tbf rate 1mbit burst 4k limit 100k"


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """Connect two hosts by the mesh and, over their bridges ``lan``, by a wire."""
    async with Lab(2) as built:
        await built.start_weft("--ipalloc-range", "")
        one, other = built.hosts
        one.ip(f"link add lan0 type veth peer name lan0 netns {other.namespace.net_path}")
        for host in built.hosts:
            host.ip("link add lan type bridge", "link set lan up", "link set lan0 master lan up")
            await host.run("tc", "qdisc", "add", "dev", "lan0", "root", *SLOW.split())
        yield built


async def forwards(host: Host) -> bool:
    shown = await host.run("bridge", "link", "show", "dev", VETH_PAIR, check=False)
    return "state forwarding" in shown.stdout


async def copies(one: Container, other: Container) -> int:
    """Return how many copies of one broadcast arrive within a second."""

    def listen() -> socket.socket:
        made = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        made.bind(("eth0", TYPE))
        return made

    def send() -> None:
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as mouth:
            mouth.bind(("eth0", 0))
            mouth.send(b"\xff" * 6 + bytes.fromhex("020000000001") + TYPE.to_bytes(2, "big"))

    with other.call(listen) as ear:
        one.call(send)
        await anyio.sleep(1.0)
        count = 0
        while True:
            try:
                ear.recv(100)
            except BlockingIOError:
                return count
            count += 1


@pytest.mark.smoke
async def test_one_connection_stays_and_the_other_takes_over(lab: Lab) -> None:
    complaints: list[str] = []

    async def join(host: Host) -> None:
        words = ("attach-bridge", "--http-addr", host.http_socket, "lan")
        done = await host.run(*weft_argv(), *words, check=False, env=weft_environment())
        assert (done.returncode, bool(done.stderr)) in ((0, False), (1, True)), done
        complaints.extend(done.stderr.splitlines())

    async with anyio.create_task_group() as tasks:
        for host in lab.hosts:
            tasks.start_soon(join, host)
    assert complaints  # on a busy machine both may be refused at first
    for complaint in complaints:
        assert complaint.startswith("weft: bridge lan is not joined to the network: ")

    async def settled() -> bool:
        return [await forwards(host) for host in lab.hosts].count(True) == 1

    await until(settled, "one of them forwards")
    winner, loser = lab.hosts if await forwards(lab.hosts[0]) else reversed(lab.hosts)

    async def said() -> bool:
        return "bridge lan is not joined" in await loser.weft_status()

    await until(said, "the other says why")
    (warning,) = [each for each in (await loser.report())["Warnings"] if "LAN" in each]
    assert f"{winner.peer_name}({winner.name}) joins the same LAN" in warning
    assert f"ip link delete {VETH_PAIR}" in warning
    doctor = await loser.weft_command(
        "doctor", "--json", "--http-addr", loser.http_socket, check=False
    )
    (found,) = [each for each in json.loads(doctor) if each["Name"] == "joined LANs"]
    assert (found["State"], f"({winner.name})" in found["Detail"]) == ("fail", True)
    assert "LAN" not in await winner.weft_status()
    assert await copies(*lab.containers) == 1

    winner.ip(f"link delete {VETH_PAIR}")

    async def took_over() -> bool:
        return await forwards(loser) and "LAN" not in await loser.weft_status()

    await until(took_over, "the other takes over")
    assert await copies(*lab.containers) == 1


@pytest.mark.daily
async def test_uplinks_that_the_user_has_put_on_the_bridge(lab: Lab) -> None:
    """The user's own ports stay on the bridge, and the status of both hosts warns of the loop."""
    for host in lab.hosts:
        host.ip("link set lan0 master weave")

    async def said(host: Host, peer: Host) -> bool:
        text = await host.weft_status()
        return "frames go round in a loop: lan0" in text and f"({peer.name}) joins" in text

    one, other = lab.hosts
    await until(partial(said, one, other), "one says so")
    await until(partial(said, other, one), "the other says so")
    one.ip("link set lan0 nomaster")

    async def calm() -> bool:
        return "frames go round" not in await other.weft_status()

    await until(calm, "no loop any more")
