"""Builders of a node's view of a simulated network of any size.

The network can have an unreachable host, a slow path and a fast path.
"""

from __future__ import annotations

import functools
import itertools
import random
from dataclasses import dataclass, field
from ipaddress import IPv4Interface

from tests.api.views import member, node
from weftnet.api.node_view import NodeView
from weftnet.base.names import PeerName
from weftnet.containers.records import Attachment
from weftnet.contract.ipc import ForwarderReport, PeerSpec, Snapshot, UnicastRoute
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
from weftnet.ipam.address import Cidr
from weftnet.ipam.status import AllocatorState, EntryStatus, IpamStatus, IpamView, PeerShare

SLOW_US = 122_000
RANGE = Cidr.parse("10.32.0.0/16")


def name_of(index: int) -> PeerName:
    """Return the peer name of a host; the first one has the index 0."""
    return PeerName.from_int(0xCE_01_00_00_00_00 + index)


@dataclass
class SimulatedMeshView:
    """A full mesh as its first host sees it. ``slow`` and ``unreachable`` are indexes of hosts.

    ``rates`` are bytes a second to and from each other host. ``used`` is the part of the addresses
    that is in use.
    """

    nicks: list[str]
    unreachable: set[int] = field(default_factory=set)
    slow: set[int] = field(default_factory=set)
    used: float = 0.4
    seconds: float = 0.0
    rates: dict[int, int] = field(default_factory=dict)
    range: Cidr = RANGE

    @classmethod
    def of(cls, size: int) -> SimulatedMeshView:
        """Make a network of this size with the usual faults and some busy paths."""
        chance = random.Random(size)
        if size < 20:
            nicks = [f"h{index + 1}" for index in range(size)]
        else:
            nicks = [f"rack{index // 20 + 1}-{index % 20 + 1:02}" for index in range(size)]
        busy = chance.sample(range(1, size), min(size - 1, 6))
        return cls(
            nicks,
            unreachable={size - 1} if size > 2 else set(),
            slow={2} if size > 3 else set(),
            rates={index: round(10 ** chance.uniform(4, 9)) for index in busy},
        )

    def view(self) -> NodeView:
        """Return what the first host knows after ``seconds`` of traffic."""
        alive = [index for index in range(len(self.nicks)) if index not in self.unreachable]
        others = alive[1:]
        ours = name_of(0)
        return node(
            member(
                peers=_peers(tuple(self.nicks), tuple(alive)),
                connections=tuple(
                    ConnectionRecord.of_peer(
                        name_of(index),
                        self.nicks[index],
                        _address(index),
                        "established",
                        outbound=True,
                    )
                    for index in others
                ),
                remembered={name_of(index): _address(index) for index in range(1, len(self.nicks))},
            ),
            forwarders=tuple(self._forwarder(index) for index in others),
            version="1.0",
            snapshot=Snapshot(
                seq=1,
                name=ours.octets,
                nick=self.nicks[0],
                peers=tuple(PeerSpec(name_of(index).octets, self.nicks[index]) for index in others),
                unicast=tuple(
                    UnicastRoute(name_of(index).octets, name_of(index).octets) for index in others
                ),
            ),
            ipam=IpamView(self._ipam(), {}, 1, 0),
        )

    def _forwarder(self, index: int) -> ForwarderReport:
        carried = round(self.rates.get(index, 0) * self.seconds)
        return ForwarderReport(
            peer=name_of(index).octets,
            nick=self.nicks[index],
            addr=_address(index),
            mtu=1438,
            tx_frames=1,
            tx_datagrams=1,
            tx_bytes=carried,
            rx_frames=1,
            rx_datagrams=1,
            rx_bytes=carried // 3,
            state="established",
            echoes=True,
            rtt_us=SLOW_US if index in self.slow else 300 + index % 50,
            overlay="fastdp",
        )

    def _ipam(self) -> IpamStatus:
        size = self.range.prefix_len and 1 << (32 - self.range.prefix_len)
        bounds = [size * index // len(self.nicks) for index in range(len(self.nicks) + 1)]
        pieces = list(itertools.pairwise(bounds))
        alive = [index not in self.unreachable for index in range(len(self.nicks))]
        return IpamStatus(
            state=AllocatorState.RUNNING,
            text="ready",
            paxos=None,
            range=self.range,
            range_num_ips=size,
            active_ips=round(bounds[1] * self.used),
            default_subnet=self.range,
            entries=tuple(
                EntryStatus(
                    self.range.addr + start,
                    end - start,
                    name_of(index),
                    self.nicks[index],
                    alive[index],
                    1,
                    end - start - round((end - start) * self.used),
                )
                for index, (start, end) in enumerate(pieces)
            ),
            shares=tuple(
                PeerShare(name_of(index), self.nicks[index], end - start, alive[index], index == 0)
                for index, (start, end) in enumerate(pieces)
            ),
            pending_claims=(),
            pending_allocates=(),
        )


@functools.cache  # ninety thousand connections for 300 hosts
def _peers(nicks: tuple[str, ...], alive: tuple[int, ...]) -> tuple[PeerRecord, ...]:
    links = [LinkRecord(str(name_of(one)), nicks[one], _address(one), True, True) for one in alive]
    return tuple(
        PeerRecord(
            str(name_of(index)), nicks[index], 1, index, 1, (*links[:place], *links[place + 1 :])
        )
        for place, index in enumerate(alive)
    )


def _address(index: int) -> str:
    return f"10.99.{index >> 8}.{index & 255}:6783"


def container(label: str, number: int = 1, host_ifname: str = "") -> Attachment:
    """Return the record of a container whose host end is ``host_ifname``."""
    return Attachment(
        container=f"{number:064x}",
        ifname="ethwe",
        ident=f"{number:064x}",
        bridge="weave",
        host_ifname=host_ifname or f"vethwepl{number}",
        addresses=(IPv4Interface(f"10.32.0.{number}/12"),),
        label=label,
    )
