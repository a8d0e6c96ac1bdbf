"""Helpers that send forged frames to a lab's first host as a stranger, container or local user."""

from __future__ import annotations

import socket

import anyio

from tests import forged
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node

#: The two paths by their names in status, with their UDP ports.
PORTS = {"sleeve": 6783, "fastdp": 6784}
COUNT = 5


async def injected(
    lab: Lab, sender: Node, path: str, victim: Container, *, to: str = "", posing_as: str = ""
) -> int:
    """Send frames in the second host's name; return how many of COUNT the victim gets.

    ``to`` is another address of the first host; ``posing_as`` a forged source address.
    """
    first, second = lab.hosts[:2]
    mac = victim.read(f"/sys/class/net/{victim.interface}/address").strip()
    frame = forged.frame(mac, victim.ipv4)
    ids = {each["Name"]: each["ShortID"] for each in (await first.report())["Router"]["Peers"]}
    data = forged.sleeve(first.peer_name, second.peer_name, frame)
    if path == "fastdp":
        data = forged.vxlan(ids[first.peer_name], ids[second.peer_name], frame)
    target, kind = (to or first.address, PORTS[path]), (socket.SOCK_DGRAM, 0)
    if posing_as:
        data = forged.underlay_packet(posing_as, target[0], data, target[1])
        kind = (socket.SOCK_RAW, socket.IPPROTO_RAW)
    with (
        victim.capture(victim.interface) as capture,
        sender.call(lambda: socket.socket(socket.AF_INET, *kind)) as sock,
    ):
        for _ in range(COUNT):
            sock.sendto(data, target)
        with anyio.move_on_after(1.0):
            while forged.count(capture) < COUNT:  # noqa: ASYNC110
                await anyio.sleep(0.02)
        return forged.count(capture)
