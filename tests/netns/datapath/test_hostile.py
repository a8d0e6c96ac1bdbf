"""Tests of malformed, truncated and forged datagrams, from a stranger or a neighbour's address.

No process may crash, each datagram is counted under its reason, and real traffic goes on.
"""

from __future__ import annotations

import itertools
import random
import re
import socket
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import anyio
import msgspec
import pytest

from tests.netns.support import (
    TcpFlow,
    counters,
    grown,
    http_get,
    netns,
    new_container,
    send,
    stray_host,
)
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node
from weftnet.native import lib

pytestmark = netns()

PORT = 6783
EVIL_ADDRESS = "10.99.0.200"
FLOOD_PER_SECOND = 200_000
#: What each kind of datagram counts as, if it comes from the address of the neighbour that it
#: names.
REASONS: dict[str, tuple[str, ...]] = {
    "drop_short_datagram": ("empty", "short"),
    "drop_unknown_sender": ("garbage", "unknown_sender"),
    "drop_truncated_record": ("truncated",),
    "drop_trailing_bytes": ("trailing",),
    "drop_unknown_peer": ("trailing", "unknown_peer", "unknown_peer"),
    "drop_own_source": ("own_source",),
    "drop_short_frame": ("short_frame",),
}
#: From other addresses, records are dropped before their peers are looked up.
STRANGERS_REASONS = (
    "drop_short_datagram",
    "drop_unknown_sender",
    "drop_truncated_record",
    "drop_trailing_bytes",
    "drop_wrong_address",
    "special_frames",
)
FDB_CAPACITY: int = lib.WN_FDB_CAPACITY


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """Start routers on three hosts."""
    async with Lab(3) as built:
        await built.start_weft()
        await built.converged()
        yield built


@pytest.fixture
async def evil(lab: Lab) -> Node:
    """Add a host to the underlay that belongs to no mesh."""
    node = lab.new_node("evil")
    stray_host(lab.switch, node, EVIL_ADDRESS)
    return node


def _argv(tool: Path, lab: Lab, seconds: float, per_second: int) -> list[str]:
    neighbour, victim, third = (host.peer_name.replace(":", "") for host in lab.hosts)
    target = [lab.hosts[1].address, str(PORT), f"{seconds:g}", str(per_second)]
    return [str(tool), *target, neighbour, victim, third]


@pytest.mark.alone
async def test_everything_is_counted_under_its_reason(lab: Lab, hostile_tool: Path) -> None:
    neighbour, victim, _ = lab.hosts
    before = await counters(victim)
    done = await neighbour.run(*_argv(hostile_tool, lab, 1.0, 10_000))
    sent = msgspec.json.decode(done.stdout, type=dict[str, float])
    assert sent["datagrams"] > 5000

    async def all_there() -> bool:
        found = grown(before, await counters(victim))
        return found.get("received_datagrams", 0) >= sent["datagrams"]

    await until(all_there, "every datagram was read", poll_s=0.2)
    found = grown(before, await counters(victim))
    assert found.get("drop_socket_buffer", 0) == 0
    # Whether a forged heartbeat is looked at depends on how many came before it in its second. If
    # it is, its UID is wrong. The neighbours' own heartbeats may exceed the limit too.
    unread = found.pop("drop_special_flood", 0)
    genuine = found["special_frames"] + unread - sent["heartbeat"]
    forged = sent["stray_special"] + sent["heartbeat"]
    assert 0 <= found.pop("drop_stray_special") + unread - forged <= genuine < 10
    expected = {name: sum(sent[kind] for kind in kinds) for name, kinds in REASONS.items()}
    assert {name: found.get(name, 0) for name in expected} == expected
    # Nothing of it went further, to the bridge or to other peers.
    other = {name for name in found if name.startswith("drop_")} - expected.keys()
    assert other == set()
    assert found.get("relayed_frames", 0) == 0
    assert found.get("delivered_frames", 0) < 100, "only what the hosts' own stacks chat about"


@pytest.mark.alone
async def test_real_traffic_goes_on_beside_a_flood(
    lab: Lab, evil: Node, hostile_tool: Path, stream_tool: Path
) -> None:
    one, other, _ = lab.containers
    victim = lab.hosts[1]
    routers = [host.pids("router") for host in lab.hosts]
    calm = await send(stream_tool, TcpFlow(one, other, other.ipv4, seconds=2.0))
    before = await counters(victim)
    flood = evil.spawn(*_argv(hostile_tool, lab, 5.0, FLOOD_PER_SECOND))
    try:
        await anyio.sleep(0.5)
        hard = await send(stream_tool, TcpFlow(one, other, other.ipv4, seconds=3.0))
        back = await send(stream_tool, TcpFlow(other, one, one.ipv4, bytes_=1_000_000))
        await flood.wait(15.0)
        sent = msgspec.json.decode(flood.stdout(), type=dict[str, float])
    finally:
        flood.close()
    print(
        f"{sent['per_second']:.0f} hostile datagrams/s; TCP {calm.gbps:.2f} Gbit/s without, "
        f"{hard.gbps:.2f} with (x {hard.gbps / calm.gbps:.2f})"
    )
    assert hard.bytes > 1_000_000
    assert back.bytes == 1_000_000
    assert [host.pids("router") for host in lab.hosts] == routers
    found = grown(before, await counters(victim))
    # What the router did not get to read is counted too.
    assert found["received_datagrams"] + found.get("drop_socket_buffer", 0) > sent["datagrams"]
    for name in STRANGERS_REASONS:
        assert found.get(name, 0) > 0, name
    assert (await one.ping(other, count=20)).lost == 0
    assert (await victim.report())["Ready"]


def _forge(origin: Node, victim: Host, datagrams: list[bytes]) -> None:
    sender = origin.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    with sender:
        for datagram in datagrams:
            sender.sendto(datagram, (victim.address, PORT))


def _name(host: Host) -> bytes:
    return bytes.fromhex(host.peer_name.replace(":", ""))


async def test_datagrams_of_every_length(lab: Lab) -> None:
    """Datagrams with the name of a known sender and random bytes of any length do no harm."""
    seeded = random.Random(1)
    victim, neighbour = lab.hosts[1], _name(lab.hosts[0])
    lengths = [*range(200), *range(1000, 65502, 1500), 65500, 65501]
    routers = victim.pids("router")
    _forge(lab.hosts[0], victim, [neighbour + seeded.randbytes(length) for length in lengths])
    one, other, _ = lab.containers
    assert (await one.ping(other, count=10)).lost == 0
    assert victim.pids("router") == routers


async def test_more_forged_addresses_than_the_fdb_takes(lab: Lab) -> None:
    """Forged frames cannot fill the FDB beyond its limit."""
    victim, neighbour, ourself = lab.hosts[1], _name(lab.hosts[0]), _name(lab.hosts[1])
    one, other, third = lab.containers
    per_datagram, numbers = 50, itertools.count()

    def datagram() -> bytes:
        return neighbour + b"".join(
            neighbour
            + ourself
            + struct.pack("!H6sHI2s", 14, b"\x02" * 6, 0x0600, number, b"\x88\xb5")
            for number in itertools.islice(numbers, per_datagram)
        )

    async def full() -> bool:
        """Forge some more new addresses. An overloaded router sheds a part of them."""
        _forge(lab.hosts[0], victim, [datagram() for _ in range(500)])
        # not from the report, which takes seconds to list so many addresses
        metrics = await http_get(victim, "/metrics")
        (refused,) = re.findall(r"^weft_fdb_full_total (.+)$", metrics, re.MULTILINE)
        return float(refused) > 0

    async def drained() -> bool:
        """Send a ping, which queues behind the forged frames that are still in the socket."""
        return (await one.ping(other, count=1)).ok

    await until(full, "the FDB is full", poll_s=0.2)
    await until(drained, "the router has read all forged frames")
    report = await victim.report()
    assert report["Router"]["MACsTotal"] == FDB_CAPACITY
    assert (await one.ping(other, count=20)).lost == 0
    # An address that no longer fits is reached by flooding.
    container = new_container(lab, victim, 9)
    assert (await third.ping(container, count=5)).lost == 0
