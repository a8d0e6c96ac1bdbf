"""The information that each peer publishes about itself, and the messages of ``WeftPeers``.

Records and messages are MessagePack maps, and unknown keys are ignored. A node forwards a record
exactly as its owner encoded it, so keys of later releases pass through this node unchanged.
:mod:`weftnet.mesh.gossip.directory` owns the channel.

Ref: docs/protocol/mesh.md#peer-information.
"""

from __future__ import annotations

import functools
import ipaddress
from typing import Annotated, Final, NamedTuple

import msgspec

from weftnet.base.ip import Family, join_host_port, unpack
from weftnet.base.names import NAME_LEN, PeerName

CHANNEL: Final = "WeftPeers"
RECORD_LEN_MAX: Final = 2048
ADDRESSES_MAX: Final = 8
STREAMS_MAX: Final = 16
#: Maximum number of records in one message.
RECORDS_MAX: Final = 256
MESSAGE_LEN_MAX: Final = (RECORDS_MAX + 1) * RECORD_LEN_MAX

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Short = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
_Key = Annotated[bytes, msgspec.Meta(max_length=32)]


class PeerInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """The information about one run of a peer. ``number`` grows with every change in that run.

    ``addresses`` are packed IP addresses, and the peer listens on ``port`` at each of them.
    ``prefix`` is its IPv6 prefix for containers. ``node`` is the name of its Kubernetes Node.
    ``mtu`` is the MTU of its bridge.
    """

    name: Annotated[bytes, msgspec.Meta(min_length=NAME_LEN, max_length=NAME_LEN)]
    uid: _Count
    number: _Count
    features: tuple[str, ...] = ()
    addresses: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=ADDRESSES_MAX)] = ()
    port: _Short = 0
    prefix: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f:./]{0,49}\Z")] = ""
    node: str = ""
    mtu: _Short = 0
    #: True if the peer's bridge leads to a LAN, so that the peer needs every ARP request.
    lan: bool = False
    #: Always set, since a node of 0.6.0 compares digests only with peers that have this flag.
    digests: bool = False
    #: The names of the neighbours with which the peer exchanges frames over TCP.
    streams: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=STREAMS_MAX)] = ()
    #: The public root key, and the peer's own host key. Both are set only in an *unlocked* network,
    #: which also accepts hosts whose key is not in the member list.
    root: _Key = b""
    key: _Key = b""
    #: See docs/protocol/mesh.md#records-of-nodes. It is left out if the record has no room for it.
    pods: bytes = b""
    #: The concatenated names of peers that have left the topology, but to which this peer's router
    #: still forwards frames after the TCP connection ended. The list is cut to fit the record.
    retained: bytes = b""
    #: The peer's release. It is only displayed, since nodes decide by features.
    release: str = ""

    @property
    def ips(self) -> tuple[str, ...]:
        """The addresses as text, without those that cannot be another host's."""
        return tuple(unpack(each) for each in self.addresses if is_remote(each))

    @property
    def families(self) -> frozenset[Family]:
        """The families by which the peer can be dialled."""
        return frozenset(map(Family.of, self.addresses))


class Record(NamedTuple):
    """A peer's information, decoded and as the peer encoded it, with each ``IP:port`` it offers."""

    name: PeerName
    info: PeerInfo
    encoded: bytes
    addrs: tuple[str, ...]

    @classmethod
    def of(cls, info: PeerInfo, encoded: bytes = b"") -> Record:
        """Make the record of ``info``."""
        addrs = tuple(join_host_port(ip, info.port) for ip in info.ips) if info.port else ()
        return cls(PeerName(info.name), info, encoded or msgspec.msgpack.encode(info), addrs)

    @classmethod
    def decode(cls, data: bytes) -> Record | None:
        """Decode a record; return None if it is damaged or too long."""
        if len(data) > RECORD_LEN_MAX:
            return None
        try:
            info = _INFO.decode(data)
            return cls.of(msgspec.structs.replace(info, features=_shared(info.features)), data)
        except msgspec.DecodeError, ValueError, RecursionError:
            return None


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """A unicast on the channel ``WeftPeers``.

    ``ask`` requests the receiver's own record; together with ``all``, it requests every record that
    the receiver has. ``all`` without ``ask`` marks the response to such a request. ``digest``,
    ``buckets`` and ``repair`` are the steps of a comparison (:mod:`weftnet.mesh.gossip.digests`).
    """

    records: Annotated[tuple[msgspec.Raw, ...], msgspec.Meta(max_length=RECORDS_MAX)] = ()
    ask: bool = False
    all: bool = False
    digest: bytes = b""
    buckets: bytes = b""
    repair: bool = False

    def encode(self) -> bytes:
        """Encode the message."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Message | None:
        """Decode a message, but not its records; return None if it is damaged or too long."""
        if len(data) > MESSAGE_LEN_MAX:
            return None
        try:
            return _MESSAGE.decode(data)
        except msgspec.DecodeError, ValueError, RecursionError:
            return None


_INFO: Final = msgspec.msgpack.Decoder(PeerInfo)
_MESSAGE: Final = msgspec.msgpack.Decoder(Message)


@functools.lru_cache(maxsize=16)
def _shared(features: tuple[str, ...]) -> tuple[str, ...]:
    """Return one shared object for equal lists of features, since thousands of peers have them."""
    return features


def is_remote(packed: bytes) -> bool:
    """Return whether packed bytes can be the address of another host."""
    if len(packed) not in (4, 16):
        return False
    ip = ipaddress.ip_address(packed)
    return not (
        ip.is_unspecified or ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_reserved
    )
