"""This module checks that IPAM has not allocated a leased address, and will not allocate it later.

The node that has taken an address's Lease queries the peer that owns the address in the IPAM ring.
That owner excludes the address from allocation (*withholds* it) before it responds. Therefore the
address cannot be allocated between the response and the moment when the owner's watch shows the
Lease.

Ref: docs/design/cluster.md#leases-and-the-ring.
"""

from __future__ import annotations

from typing import Annotated, Final

import anyio
import msgspec

from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.signals import Signal
from weftnet.contract.features import Feature
from weftnet.ipam.allocator.context import AddressState
from weftnet.ipam.service import IpamService
from weftnet.kube_pod.addressing.cache import AnnotationCache
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.gossip.pending import Pending
from weftnet.mesh.interface import Mesh

CHANNEL: Final = "WeftLeases"
_RESPONSE_S: Final = 2.0
_RESPONSES_MAX: Final = 4096
#: Pause after a comparison of all peers' records, for each peer.
_PAUSE_PER_PEER_S: Final = 0.0001

_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
_Addresses = Annotated[tuple[_Number, ...], msgspec.Meta(max_length=256)]


class Query(msgspec.Struct, frozen=True, tag=1):
    """A notice that the sender has the Lease of ``addr``. ``number`` identifies the request."""

    number: _Number
    addr: _Number


class Response(msgspec.Struct, frozen=True, tag=2):
    """An owner's response, with the state of the /24 around the queried address.

    ``used`` has the addresses that the owner uses, and ``resting`` those that were freed too
    recently to be reused. ``is_certain`` is true if the sender owns the address, and withholds it
    from now on. It is false while the sender cannot be sure that the address is unused
    (docs/protocol/addresses.md#hold-down).
    """

    number: _Number
    is_certain: bool = False
    used: _Addresses = ()
    resting: _Addresses = ()


_messages: Final[msgspec.msgpack.Decoder[Query | Response]] = msgspec.msgpack.Decoder(
    Query | Response
)


def decode(data: bytes) -> Query | Response | None:
    """Decode a message; return None if it is malformed, or of a later release."""
    try:
        return _messages.decode(data)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


class Owners(UnicastOnly):
    """The handler of the channel ``WeftLeases``; it also sets the allocator's reservations."""

    def __init__(self, mesh: Mesh, ipam: IpamService, cache: AnnotationCache) -> None:
        self._mesh = mesh
        self._ipam = ipam
        self._cache = cache
        self.peer = mesh.options.name
        #: True while the mesh has a peer that ignores Leases, and respects only the ring.
        self.is_mixed = False
        #: Runs after the peers' records have changed, and then emits ``peers_changed``.
        self._following = Reconciler("follow which peers have Leases", self._follow_peers)
        self.peers_changed = Signal[[]]()
        self._unsent: list[tuple[PeerName, Response]] = []
        self._responding = Reconciler("respond about leased addresses", self._send_responses)
        self._channel = mesh.channel(CHANNEL, self)
        self._pending = Pending[Response](self._channel, _RESPONSE_S)
        mesh.offer(Feature.LEASES)
        cache.skipped_changed.connect(self._reserve)
        self._reserve()

    def records_changed(self) -> None:
        """Handle a change of what the peers say about themselves."""
        self._following.request()

    async def run(self) -> None:
        """Respond to queries and follow the peers until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._responding.run)
            await self._following.run(at_once=True)

    async def _follow_peers(self) -> None:
        infos = self._mesh.peer_infos().values()
        lacking = (Feature.LEASES not in each.features for each in infos)
        if self.is_mixed != (any(lacking) or bool(self._mesh.legacy_peers())):
            self.is_mixed = not self.is_mixed
            self._reserve()
        self.peers_changed.emit()
        await anyio.sleep(_PAUSE_PER_PEER_S * len(infos))

    def _reserve(self) -> None:
        self._ipam.set_reserved(self._cache.skipped, exclusive=not self.is_mixed)

    def state_of(self, addr: int) -> AddressState:
        """Return what the ring, which must exist, says of an address."""
        return self._ipam.address_state(addr)

    def is_reachable(self, peer: PeerName) -> bool:
        """Return whether a peer is this one, or in the mesh."""
        return peer in self._mesh.peers.reachable()

    def has_leases(self, peer: PeerName) -> bool:
        """Return whether a peer is known to respect Leases."""
        info = self._mesh.peer_info(peer)
        return peer == self.peer or (info is not None and Feature.LEASES in info.features)

    def is_first(self) -> bool:
        """Return whether this peer has the lowest name among reachable peers that use Leases."""
        lower = (peer for peer in self._mesh.peers.reachable() if peer < self.peer)
        return not any(map(self.has_leases, lower))

    async def query(self, owner: PeerName, addr: int) -> Response | None:
        """Notify the owner of an address that it is leased; return None without a response."""
        if owner == self.peer:
            return self._response(Query(0, addr))
        return await self._pending.request(
            owner, lambda number: msgspec.msgpack.encode(Query(number, addr))
        )

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Take a query or a response."""
        match decode(data):
            case Query() as query if len(self._unsent) < _RESPONSES_MAX:
                self._unsent.append((source, self._response(query)))
                self._responding.request()
            case Response() as response:
                self._pending.resolve(source, response.number, response)

    def _response(self, query: Query) -> Response:
        if not self._ipam.owns(query.addr) or not self._cache.withhold(query.addr):
            return Response(query.number)
        state = self.state_of(query.addr)
        is_certain = not state.is_held_down
        return Response(query.number, is_certain, tuple(state.used), tuple(state.cooling_down))

    async def _send_responses(self) -> None:
        unsent, self._unsent = self._unsent, []
        await self._cache.save()
        for peer, response in unsent:
            self._channel.send(peer, msgspec.msgpack.encode(response))
