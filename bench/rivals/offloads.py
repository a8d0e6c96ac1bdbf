"""A check of whether a tunnel uses its offloads, based on the kernel's counters while TCP flows.

A setting or a log line shows only an intention. An offload is really in use if the mean packet is
longer than any packet of the underlay can be.
"""

from __future__ import annotations

import msgspec

from bench.rivals.overlays import device
from bench.system import load
from bench.system.load import Pair
from weftnet.lab.machine import Machine

_ETHERNET_LEN = 14


class Offloads(msgspec.Struct, frozen=True):
    """Mean bytes of a packet at each of a tunnel's four crossings of the kernel's border."""

    tun_read: float
    udp_send: float
    udp_receive: float
    tun_write: float
    underlay_mtu: int

    def by_name(self) -> dict[str, float]:
        """Return the mean lengths by the name of the offload that raises each."""
        return {
            "TSO": self.tun_read,
            "UDP GSO": self.udp_send,
            "UDP GRO": self.udp_receive,
            "TUN GRO": self.tun_write,
        }

    def unused(self) -> list[str]:
        """Return the names of the offloads that were not seen."""
        longest = self.underlay_mtu + _ETHERNET_LEN
        return [name for name, length in self.by_name().items() if length <= longest]


def _traffic(host: Machine, interface: str, direction: str) -> tuple[int, int]:
    """Return the bytes and packets of an interface; a super-frame counts as one packet."""
    prefix = f"/sys/class/net/{interface}/statistics/{direction}"
    return int(host.read(f"{prefix}_bytes")), int(host.read(f"{prefix}_packets"))


def _udp_reads(host: Machine) -> int:
    """Return the datagrams that the host's programs have read; a GRO batch counts as one."""
    lines = host.read("/proc/thread-self/net/snmp").splitlines()
    names, values = (line.split() for line in lines if line.startswith("Udp:"))
    return int(values[names.index("InDatagrams")])


def _counters(pair: Pair) -> list[tuple[int, int]]:
    """Return bytes and packets in the order of the fields of :class:`Offloads`."""
    sender, receiver = pair.client.host, pair.server.host
    return [
        _traffic(sender, device(sender), "tx"),
        _traffic(sender, sender.uplink, "tx"),
        (_traffic(receiver, receiver.uplink, "rx")[0], _udp_reads(receiver)),
        _traffic(receiver, device(receiver), "rx"),
    ]


async def observe(pair: Pair) -> Offloads:
    """Send TCP through a tunnel for a second; return the mean lengths of its packets."""
    before = _counters(pair)
    await load.tcp_gbps(pair, streams=1, seconds=1)
    tun_read, udp_send, udp_receive, tun_write = (
        (new[0] - old[0]) / max(new[1] - old[1], 1)
        for old, new in zip(before, _counters(pair), strict=True)
    )
    host = pair.client.host
    return Offloads(tun_read, udp_send, udp_receive, tun_write, host.mtu(host.uplink))
