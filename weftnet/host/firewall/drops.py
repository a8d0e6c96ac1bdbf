"""Counts the packets that the node's protections drop, by the interface that they came from.

A rule adds the interface to a set whose elements have counters, so neither rules nor elements are
written for each container. An element expires an hour after its last drop. In the bridge table, the
set counts the drops of port security. In the tables ip and ip6, it counts the packets that
containers have sent to the ports of other hosts' routers.

The statement :data:`COUNT` ends its rule if the set is full, so the drop needs a rule of its own.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import IIFNAME, goto
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_counters import read_packets
from weftnet.linux.packet_filter.tables import EMPTY, Set, SetOf

SET: Final = "dropped"
SETS: Final[dict[str, Set]] = {SET: (SetOf(("ifname",), timeout_s=3600, size=0), EMPTY)}
#: The chain of port security that counts a frame and drops it, and the statements that lead there.
REFUSED: Final = "refused"
REFUSE: Final[list[Command]] = [{"counter": None}, goto(REFUSED)]
COUNT: Final[Command] = {
    "set": {"op": "update", "elem": IIFNAME, "set": f"@{SET}", "stmt": [{"counter": None}]}
}


class Drops(msgspec.Struct, frozen=True, rename="pascal"):
    """The recent drops: those of port security by their sender, and those to routers' ports."""

    port_security: dict[str, int] = {}
    router_ports: int = 0


def read(table: str, names: dict[str, str]) -> Drops:
    """Read the counters. ``names`` has the name of the container at each bridge port. Blocks."""
    by_name: dict[str, int] = {}
    for port, packets in _read("bridge", table).items():
        if name := names.get(port):
            by_name[name] = by_name.get(name, 0) + packets
    return Drops(by_name, sum(sum(_read(each.nft, table).values()) for each in Family))


def _read(family: str, table: str) -> dict[str, int]:
    with suppress(OSError):  # as without port security, or without a packet filter
        found = read_packets(family, table, SET)
        return {key.rstrip(b"\0").decode(errors="replace"): each for key, each in found.items()}
    return {}
