"""Tests of two hosts that join a LAN which passes only frames with a VLAN tag.

::

    container ══ weave ══ lan ── lan0 ───────── lan0 ── lan ══ weave
                   └──────────── vethwe-bridge ────────────────┘

A veth pair replaces the two routers, since the routers would forward every frame.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from tests.netns.host.hosted import HostServiceThread
from tests.waiting import until_sync
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.service import HostService, HostSettings
from weftnet.lab.namespaces import Namespace, Namespaces

pytestmark = [pytest.mark.netns, pytest.mark.timeout(120)]

#: A broadcast of VLAN 7, with an EtherType for experiments.
FRAME = b"\xff" * 6 + bytes.fromhex("0200000000018100000788b6") + bytes(46)
HOST = """
ip link add weave type bridge; ip link set weave up
ip link set vethwe-bridge master weave up
ip link add lan type bridge; ip link set lan up
ip link set lan0 master lan up
tc qdisc add dev lan0 root tbf rate 1mbit burst 4k limit 100k
nft add table bridge switch
nft add chain bridge switch f '{ type filter hook forward priority 0; }'
nft add rule bridge switch f oifname lan0 ether type != vlan drop
"""


@pytest.fixture
def spaces() -> Iterator[Namespaces]:
    made = Namespaces()
    yield made
    made.close()


def test_the_loop_is_found_as_soon_as_there_are_such_frames(spaces: Namespaces) -> None:
    one, other = hosts = [spaces.create(name) for name in ("one", "other")]
    for name in ("vethwe-bridge", "lan0"):
        spaces.ip(one, [f"link add {name} type veth peer name {name} netns {other.net_path}"])
    for host in hosts:
        spaces.tool(host, ["/bin/sh", "-ec", HOST])
    spaces.ip(one, ["link add vethwepl1 type veth peer name c1", "link set c1 up"])
    spaces.ip(one, ["link set vethwepl1 master weave up"])
    served = [
        HostServiceThread(HostService(HostSettings(packet_filter=False)), host) for host in hosts
    ]
    try:
        for host in hosts:
            spaces.call(host, lambda: join_bridges("weave", "lan"))
        until_sync(lambda: joined(spaces, hosts) == 2, "both joined, as nothing returns yet")
        spaces.call(one, send)
        until_sync(lambda: joined(spaces, hosts) == 1, "one of them closed")
        until_sync(
            lambda: (
                [
                    "bridge lan is not joined to the network" in text
                    for each in served
                    for text in map(str, each.service.view().warnings)
                    if "LAN" in text
                ]
                == [True]
            ),
            "its warning",
        )
    finally:
        for each in served:
            each.stop()


def joined(spaces: Namespaces, hosts: list[Namespace]) -> int:
    """Return the number of hosts whose cable to the LAN forwards."""
    argv = ["bridge", "link", "show", "dev", "vethwebllan"]
    return sum("state forwarding" in spaces.tool(host, argv) for host in hosts)


def send() -> None:
    """Send the frame from the container."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as mouth:
        mouth.bind(("c1", 0))
        mouth.send(FRAME)
