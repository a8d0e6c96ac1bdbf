"""The state that the simulated peers of a large mesh gossip: peer records, IPAM ring, DNS names.

The simulated peers are numbered from 1; number 0 is the node that is measured.
"""

from __future__ import annotations

import hashlib
import ipaddress
import itertools
import time
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.contract.features import FIXED_IN_RECORD, Feature
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.store import RingEntry
from weftnet.mesh.gossip import dns_wire
from weftnet.mesh.gossip.peer_info import PeerInfo, Record
from weftnet.mesh.thin.orders import ROUNDS, positions
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.peers import SHORT_IDS
from weftnet.options.common import DEFAULT_RANGE
from weftnet.policy.knowledge.node_records import NodeRecord

PORT: Final = 6783
#: Ranges that each peer owns in the ring, after some donations.
TOKENS_PER_PEER: Final = 3
_FIRST_ADDRESS: Final = ipaddress.IPv4Address("198.18.0.0")
_FIRST_BRIDGE: Final = ipaddress.IPv4Address("10.32.16.1")
_FIRST_CLIENT_PORT: Final = 32768


class PreparedMesh:
    """``size`` peers, the node included, in a thin or a full mesh.

    A node that ``allocates`` owns the first entries of the ring.
    """

    def __init__(
        self,
        size: int,
        node: PeerName,
        node_address: str,
        *,
        is_thin: bool,
        allocates: bool = False,
    ) -> None:
        self._allocates = allocates
        others = range(1, size)
        self.names = [node, *map(_name, others)]
        self.addresses = [node_address, *(str(_FIRST_ADDRESS + number) for number in others)]
        links = self._successors() if is_thin else itertools.combinations(range(size), 2)
        #: For each peer its neighbours, each with True if the peer has dialled it.
        self._dialled: list[dict[int, bool]] = [{} for _ in self.names]
        for one, other in links:
            dialler, acceptor = (one, other) if one else (other, one)  # the node dials nobody
            self._dialled[dialler][acceptor], self._dialled[acceptor][dialler] = True, False

    def _successors(self) -> Iterable[tuple[int, int]]:
        for order in range(ROUNDS):
            places = sorted(
                (positions(name)[order], number) for number, name in enumerate(self.names)
            )
            circle = [number for _, number in places]
            yield from itertools.pairwise([*circle, circle[0]])

    def neighbours(self, number: int) -> list[int]:
        """Return the neighbours of a peer."""
        return sorted(self._dialled[number])

    def nick(self, number: int) -> str:
        """Return a nickname like those of hosts in a cloud."""
        return f"ip-{self.addresses[number].replace('.', '-')}.internal"

    def bridge_address(self, number: int) -> ipaddress.IPv4Address:
        """Return a host's address in the pod network; no two are adjacent."""
        return _FIRST_BRIDGE + 64 * number

    def uid(self, number: int) -> int:
        """Return a UID of the usual length."""
        return 1 << 63 | number

    def record(self, number: int, version: int = 20, without: int | None = None) -> Peer:
        """Return the topology record of a peer, which may have lost one neighbour."""
        peer = Peer(
            self.names[number], self.nick(number), self.uid(number), version, number % SHORT_IDS
        )
        links = (
            ConnectionRecord(
                self.names[other],
                f"{self.addresses[other]}:{PORT if dialled else _FIRST_CLIENT_PORT + number}",
                outbound=dialled,
                established=True,
            )
            for other, dialled in self._dialled[number].items()
            if other != without
        )
        peer.set_connections({link.remote: link for link in links})
        return peer

    def info(self, number: int) -> bytes:
        """Return the record of a peer on the channel ``WeftPeers``."""
        info = PeerInfo(
            self.names[number].octets,
            self.uid(number),
            number=1,
            features=(
                *FIXED_IN_RECORD,
                Feature.PATHS,
                Feature.THIN,
                Feature.RING_DELTAS,
                Feature.LEASES,
            ),
            digests=True,
            addresses=(ipaddress.ip_address(self.addresses[number]).packed,),
            port=PORT,
            node=self.nick(number),
            mtu=1376,
            pods=msgspec.msgpack.encode(NodeRecord(self.bridge_address(number).packed)),
        )
        return Record.of(info).encoded

    def ring(self, sender: int) -> bytes:
        """Return the state of IPAM as a peer gossips it; the other peers share the range."""
        network = ipaddress.IPv4Network(DEFAULT_RANGE)
        universe = Range(int(network[0]), int(network[-1]) + 1)
        owners = [int(name) for name in self.names[1:]] * TOKENS_PER_PEER
        if self._allocates:
            owners[:0] = [int(self.names[0])] * TOKENS_PER_PEER
        step = universe.size // len(owners)
        entries = tuple(
            RingEntry(universe.start + place * step, owner, 50, step - 10)
            for place, owner in enumerate(owners)
        )
        nicks = sorted((int(name), self.nick(number)) for number, name in enumerate(self.names))
        ring = wire.RingState(universe, int(self.names[sender]), entries, (owners[0],))
        return wire.encode_state(wire.GossipState(int(time.time()), dict(nicks), None, ring))

    def container_names(self) -> bytes:
        """Return the gossip of DNS, with one name for each of the other peers."""
        first = int(ipaddress.IPv4Network(DEFAULT_RANGE)[0])
        names = (
            dns_wire.Name(f"web{number}.weave.local.", int(name), f"{number:064x}", first + number)
            for number, name in enumerate(self.names[1:], 1)
        )
        return dns_wire.encode(int(time.time()), ((name, dns_wire.NEW) for name in sorted(names)))


def _name(number: int) -> PeerName:
    return PeerName(b"\xc2" + hashlib.sha256(str(number).encode()).digest()[:5])
