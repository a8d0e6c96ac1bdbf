"""The control link: all messages between router and control, and their framing.

Control listens on a Unix stream socket, the router dials. Each message is a 4-byte big-endian
length followed by one msgpack-encoded tagged struct. The router sends :class:`RouterHello` first;
control responds with a :class:`Snapshot` and then sends :class:`Delta` messages whose ``seq`` grows
by one. After a gap the router asks for a new snapshot with :class:`NeedSnapshot`. The router may
send events at any time. Both ends treat undecodable bytes as
:class:`~weftnet.base.errors.RemoteProtocolError`: the link is closed and dialled again, and the
router keeps forwarding with the state that it has.

This module does no I/O. See docs/internals/architecture.md.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator
from ipaddress import ip_address, ip_network
from typing import Annotated, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.contract.floods import GROUPS_MAX

SCHEMA_VERSION: Final = 5
MESSAGE_LEN_MAX: Final = 64 * 1024 * 1024
_HEADER: Final = struct.Struct("!I")

#: Peer names travel as their 6 bytes, MACs likewise.
NameBytes = bytes
_Uint32 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]


def is_trusted(addr: str, subnets: Collection[str]) -> bool:
    """Return whether datagrams that are restricted to ``subnets``, if any, may use an address."""
    return not subnets or any(ip_address(addr) in ip_network(each) for each in subnets)


def _without_key(message: msgspec.Struct) -> str:
    names = (name for name in message.__struct_fields__ if name != "key")
    shown = (f"{name}={getattr(message, name)!r}" for name in names)
    return f"{type(message).__name__}({', '.join(shown)})"


class Peer(msgspec.Struct, frozen=True, tag=False, gc=False):
    """A router of the mesh, neighbour or not; this node's own is one too.

    ``short_id`` is the peer's number in VXLAN datagrams, -1 if the peer has none.
    """

    name: NameBytes
    nick: str
    short_id: int = -1


class PathGrant(msgspec.Struct, frozen=True, tag=False):
    """The conditions under which control has agreed on a path or a connection.

    The router only stores them, and reports them to the next control.

    ``proof`` is a salted hash of own name and password, or with ``peer_key``, the peer's host key,
    of own name and host key. ``to_owner``: the peer owned addresses.
    """

    salt: bytes
    proof: bytes
    to_owner: bool = False
    peer_key: bytes = b""

    def __repr__(self) -> str:
        return f"PathGrant(to_owner={self.to_owner})"


class Connection(msgspec.Struct, frozen=True, tag=False):
    """A link to a neighbour that datagrams may use.

    ``addr`` is an IP address and ``port`` the UDP port; "" and 0 when the neighbour dialled and its
    address is to be learned from its first heartbeat. ``uid`` is the connection UID in heartbeats;
    ``outbound`` is True if this node dialled. ``source`` is our own address that the neighbour
    dialled, or that we dialled from. Datagrams leave from this address, since firewalls and NAT on
    the path may let nothing else through ("": from any). The router leaves it when the host's
    routes change.

    ``mtu`` is the upper limit that control sets for the overlay MTU (largest inner IP packet,
    bytes); with 0 the router finds the MTU itself. ``stack_frag`` says that the underlay is known
    to pass IP fragments.

    ``conn`` is control's number of the mesh connection; another number is another connection with
    its own state. 0 is a static link: in use at once, without heartbeats. ``heard_us``: the
    neighbour has confirmed over TCP that it received one of our heartbeats. ``established`` and
    ``acked`` keep the progress of an unencrypted connection across a restart of the router: the
    earlier router had established the connection, and had acknowledged one of the neighbour's
    heartbeats.

    ``fast``: both ends speak Weave's fast datapath, so that the kernel may forward frames over
    VXLAN; ``fast_heard_us``: the neighbour has received one of our heartbeats there;
    ``fast_offer``: the neighbour's message about IPsec (:mod:`weftnet.crypto.esp`), b"" before it
    arrives. ``bridge_loses``: the neighbour is a Weave Net router, whose bridge drops packets that
    are too long and sends no error; ``bridge_mtu`` is that bridge's likely MTU, 0 for no limit.
    ``not_offered`` says why this node has not offered the fast datapath; "" if it has.

    ``overlaps``: the neighbour uses old and new routes at once, and suppresses duplicates.

    ``trusted`` are the subnets because of which a network with a password sends these datagrams
    unencrypted. No address outside these subnets may be used.

    ``cipher`` is a label of :class:`weftnet.crypto.ciphers.Cipher` ("none", "secretbox",
    "aes-256-gcm") and ``key`` its 32 bytes, empty without encryption; ``repr`` does not show the
    key. ``renews_keys``: the neighbour renews keys. The router reads ``key`` only when the
    connection begins, and control replaces it by random bytes after the first renewal.

    ``echoes``: the neighbour answers echo requests.
    ``streams``: both ends offer frames over TCP. ``standby``: UDP is blocked, and frames reach the
    neighbour by another connection's stream, so this one waits for UDP without a time-out.
    ``remote`` is the neighbour's address on the TCP connection; "" from an earlier release.
    ``grant`` is None from an earlier release too, whose connections are retained only briefly.
    """

    peer: NameBytes
    addr: str
    port: int
    uid: int = 0
    outbound: bool = True
    mtu: int = 0
    stack_frag: bool = False
    conn: int = 0
    established: bool = False
    acked: bool = False
    heard_us: bool = False
    source: str = ""
    fast: bool = False
    fast_heard_us: bool = False
    fast_offer: bytes = b""
    bridge_loses: bool = False
    bridge_mtu: int = 0
    overlaps: bool = False
    echoes: bool = False
    trusted: tuple[str, ...] = ()
    cipher: str = "none"
    key: bytes = b""
    renews_keys: bool = False
    streams: bool = False
    standby: bool = False
    remote: str = ""
    not_offered: str = ""
    grant: PathGrant | None = None

    @property
    def family(self) -> Family:
        """The family of all its datagrams. Over IPv6, ``addr`` or ``source`` must be set."""
        return Family.of(self.addr or self.source)

    def trusts(self, addr: str) -> bool:
        """Return whether this connection's datagrams may go to or come from an address."""
        return is_trusted(addr, self.trusted)

    def __repr__(self) -> str:
        return _without_key(self)


class UnicastRoute(msgspec.Struct, frozen=True, tag=False, gc=False, omit_defaults=True):
    """The neighbour ``via`` through which frames for the peer ``dst`` leave."""

    dst: NameBytes
    via: NameBytes
    #: The connection to ``via`` is silent, but there is no other route.
    last_resort: bool = False


class BroadcastRoute(msgspec.Struct, frozen=True, tag=False, gc=False):
    """The neighbours ``via`` to which frames that the peer ``src`` floods are passed on.

    Only those that come from the neighbour ``parent`` are; b"": from any.
    """

    src: NameBytes
    via: tuple[NameBytes, ...]
    parent: NameBytes = b""


class Snapshot(msgspec.Struct, frozen=True, tag="snapshot"):
    """The complete state that the router needs; replaces its earlier state.

    ``seq`` is the number of this state. ``is_encrypted`` says that future connections may be
    encrypted, so MTUs must leave room for that. ``allows_unencrypted`` says that future connections
    may be unencrypted.

    The neighbours in ``cut`` had a connection that was aborted, not closed. Their routers may
    still run, even if there is no new connection yet. ``young``: control has only just started, so
    the same holds for all neighbours that the snapshot does not name.
    ``fast_path_off_reason`` says why the fast path is disabled for all neighbours; "" if it is not.

    ``paths``: control negotiates direct paths. In a network with a password, these may be
    unencrypted only between addresses of the subnets ``trusted``.

    ``drains``: control knows :class:`Leaving`.

    The peers in ``revoked`` get no frame and none is taken from them, whatever else the router has
    retained or holds. ``mixed``: the network has host keys, but also peers without encryption.
    """

    seq: int
    name: NameBytes
    nick: str
    peers: tuple[Peer, ...] = ()
    connections: tuple[Connection, ...] = ()
    unicast: tuple[UnicastRoute, ...] = ()
    broadcast: tuple[BroadcastRoute, ...] = ()
    is_encrypted: bool = msgspec.field(default=False, name="sealed")
    cut: tuple[NameBytes, ...] = ()
    young: bool = False
    drains: bool = False
    allows_unencrypted: bool = msgspec.field(default=True, name="clear")
    fast_path_off_reason: str = msgspec.field(default="", name="not_fast")
    paths: bool = False
    trusted: tuple[str, ...] = ()
    revoked: frozenset[NameBytes] = frozenset()
    mixed: bool = False


class Delta(msgspec.Struct, frozen=True, tag="delta"):
    """A change from state ``seq - 1`` to ``seq``, applied as one.

    Peers and connections are added, or replaced by name; routes and ``revoked``, when not None,
    replace the whole table. ``cut``: as in a snapshot.
    """

    seq: int
    peers: tuple[Peer, ...] = ()
    peers_gone: tuple[NameBytes, ...] = ()
    connections: tuple[Connection, ...] = ()
    connections_gone: tuple[NameBytes, ...] = ()
    cut: tuple[NameBytes, ...] = ()
    unicast: tuple[UnicastRoute, ...] | None = None
    broadcast: tuple[BroadcastRoute, ...] | None = None
    revoked: frozenset[NameBytes] | None = None


class Candidate(msgspec.Struct, frozen=True, tag=False):
    """An address at which a peer may be reachable; ``own``: it is the host's, and not a NAT's."""

    addr: str
    port: int
    own: bool


class PathVerdicts(msgspec.Struct, frozen=True, tag="path verdicts"):
    """The paths that stay without their peer in the topology, and those that end, with the reason.

    ``ended`` may name retained connections too. ``held`` are the peers that other routers reach by
    a retained connection, so that routes to them stay. ``kept`` and ``held`` apply until the next
    such message, or the next link.
    """

    kept: frozenset[NameBytes] = frozenset()
    ended: dict[NameBytes, str] = {}
    held: frozenset[NameBytes] = frozenset()


class OpenPath(msgspec.Struct, frozen=True, tag="path"):
    """A direct path that both controls have agreed on. From here on it is the router's alone.

    ``outbound``: this node made the offer. ``vni_in`` is the VNI that we chose, ``vni_out`` the
    peer's. The other fields are as in :class:`Connection`.
    """

    peer: NameBytes
    uid: int
    outbound: bool
    candidates: tuple[Candidate, ...]
    vni_in: int = 0
    vni_out: int = 0
    trusted: tuple[str, ...] = ()
    cipher: str = "none"
    key: bytes = b""
    renews_keys: bool = False
    grant: PathGrant | None = None

    def __repr__(self) -> str:
        return _without_key(self)


class PathRefused(msgspec.Struct, frozen=True, tag="no path"):
    """The response to a :class:`PathWanted` for a peer that cannot have a path now."""

    peer: NameBytes
    reason: str


class OpenStream(msgspec.Struct, frozen=True, tag="stream"):
    """A stream for a connection. Its socket comes along by SCM_RIGHTS, and has this ``inode``."""

    peer: NameBytes
    conn: int
    inode: int


class FloodSettings(msgspec.Struct, frozen=True, tag=False):
    """How a router limits floods; the fields are those of ``wn_flood_settings``."""

    mac_prefix: Annotated[bytes, msgspec.Meta(min_length=3, max_length=3)]
    multicast: bool
    snoops: bool
    prefix: Annotated[bytes, msgspec.Meta(max_length=12)] = b""
    first: _Uint32 = 0
    last: _Uint32 = 0
    floods_per_s: _Uint32 = 0


class FloodUpdate(msgspec.Struct, frozen=True, tag="floods"):
    """The settings for floods, None to limit none, and a change of the table of receivers.

    ``removed`` and ``added`` are sorted entries (see :mod:`weftnet.contract.floods`); ``replace``
    removes all others. Settings and table last only as long as the link.
    """

    settings: FloodSettings | None
    replace: bool = False
    removed: bytes = b""
    added: bytes = b""


class ReportRequest(msgspec.Struct, frozen=True, tag="report?"):
    """A request to the router for a :class:`RouterReport` with the same ``id``."""

    id: int
    macs_max: int = 10_000


class RouterHello(msgspec.Struct, frozen=True, tag="hello"):
    """The router's first message. ``instance`` is a random number for each start of the process.

    ``paths``, ``floods``: the router's release knows direct paths, and :class:`FloodUpdate`.
    ``streams``: it knows :class:`OpenStream`.
    """

    schema: int
    pid: int
    instance: int
    paths: bool = False
    floods: bool = False
    #: The router knows :class:`PathVerdicts`.
    verdicts: bool = False
    streams: bool = False
    #: The router reports which connections are silent, and when they respond again.
    echoes: bool = False


class NeedSnapshot(msgspec.Struct, frozen=True, tag="snapshot?"):
    """A request for a new snapshot: state ``got`` arrived where ``have + 1`` was due."""

    have: int
    got: int


class PathMtuChanged(msgspec.Struct, frozen=True, tag="pmtu"):
    """A new overlay MTU towards ``peer``: ``mtu`` bytes (underlay path MTU ``pmtu_bytes``)."""

    peer: NameBytes
    mtu: int
    pmtu_bytes: int


class OverlayMessage(msgspec.Struct, frozen=True, tag="overlay"):
    """A control message of the sleeve side of a mesh connection.

    Ref: docs/protocol/sleeve.md#control-messages.

    To the router it is what the neighbour sent over TCP, to control what the neighbour is to
    be sent. ``kind`` is the sub-tag (1 heartbeat received, 2 fragments received, 3 path MTU
    verified), ``data`` the bytes after the sub-tag. Kind 1 is not sent to the router, since the
    state has it (``heard_us``). The others acknowledge tests, which are repeated, so that one of
    them may get lost. ``overlay`` "fastdp" is the VXLAN side: it sends 0 for a heartbeat received
    and 2 when heartbeats no longer arrive, and it too learns of the neighbour's acknowledgement
    from the state.
    """

    peer: NameBytes
    conn: int
    kind: int
    data: bytes = b""
    overlay: str = "sleeve"


class OverlayEstablished(msgspec.Struct, frozen=True, tag="established"):
    """An event: the neighbour has acknowledged our heartbeat, so frames may use this connection.

    It is repeated with ``key_renewed`` when no router needs the handshake's key any more. That is
    no message of its own, since an older control would close the link.
    """

    peer: NameBytes
    conn: int
    key_renewed: bool = False


class OverlayFailed(msgspec.Struct, frozen=True, tag="failed"):
    """An event: datagrams do not get through. Control closes the connection, shows ``reason``."""

    peer: NameBytes
    conn: int
    reason: str


class RemoteAddress(msgspec.Struct, frozen=True, tag="address"):
    """The address of the neighbour's datagrams, learned from a heartbeat: the first, or changed."""

    peer: NameBytes
    conn: int
    addr: str
    port: int


class PathWanted(msgspec.Struct, frozen=True, tag="path?"):
    """An event: frames for ``peer`` are relayed. ``failures`` counts failed attempts in a row."""

    peer: NameBytes
    failures: int = 0


class PathAddress(msgspec.Struct, frozen=True, tag="path address"):
    """The address to which a direct path or a retained connection leads; "" when it has ended."""

    peer: NameBytes
    addr: str = ""
    port: int = 0
    grant: PathGrant | None = None
    #: Frames take the path.
    usable: bool = False
    retained: bool = False
    #: The peers outside the topology to which held routes lead over a retained connection.
    behind: tuple[NameBytes, ...] = ()


class Listeners(msgspec.Struct, frozen=True, tag="listeners"):
    """The groups that have listeners on the bridge, by their last 32 bits.

    None stands for all, and ``reason`` then says why.
    """

    groups: Annotated[tuple[_Uint32, ...], msgspec.Meta(max_length=GROUPS_MAX)] | None
    reason: str = ""


class AddressesClaimed(msgspec.Struct, frozen=True, tag="claimed"):
    """An event: these addresses of our space were used with other MACs than the derived ones."""

    numbers: tuple[_Uint32, ...]


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """An event: the router relays for other peers, and is about to stop."""


class Drain(msgspec.Struct, frozen=True, tag="drain"):
    """The response to :class:`Leaving`: the time that other peers need to route around this one."""

    wait_s: Annotated[float, msgspec.Meta(ge=0)]


class BridgeRepaired(msgspec.Struct, frozen=True, tag="bridge"):
    """An event: a damaged bridge or bridge port was set up again; ``what`` names the repair."""

    what: str
    repairs: int


class RouterReady(msgspec.Struct, frozen=True, tag="ready"):
    """An event: bridge, port and sockets are up, and the first snapshot is applied."""

    bridge: str
    interface: str
    udp_port: int
    mtu: int
    flow_cache: bool = True
    #: The router's release sends and answers the frames of ``weft ping``.
    pings: bool = False


class ForwarderReport(msgspec.Struct, frozen=True, tag=False):
    """The datagram side of one connection. Counts are since the connection's start.

    ``state`` is "static", "waiting" (the neighbour's address is not known yet), "pending" (our
    heartbeats are not acknowledged yet), "established" or "failed". ``pmtu_bytes`` is the
    underlay's path MTU, 0 while it is unknown. ``rtt_us`` is the round-trip time, median of the
    last few, 0 before the first (see ``echoes``). ``degraded`` describes a
    fault that the connection works with ("" if none): no heartbeats for a while, fragments lost, a
    path MTU below the one that the kernel assumes. ``segments_refused`` is the error with which the
    kernel refuses UDP GSO (UDP_SEGMENT) on this path, "" if it accepts it. ``overlay`` is "fastdp"
    while the kernel forwards frames, whose counts are included; else ``not_fast`` says why the
    kernel does not. It is "tcp" while frames take a stream.
    """

    peer: NameBytes
    nick: str
    addr: str
    mtu: int
    tx_frames: int
    tx_datagrams: int
    tx_bytes: int
    rx_frames: int
    rx_datagrams: int
    rx_bytes: int
    conn: int = 0
    state: str = "static"
    cipher: str = "none"
    pmtu_bytes: int = 0
    rtt_us: int = 0
    stack_frag: bool = False
    heard_ago_s: float = -1.0
    degraded: str = ""
    segments_refused: str = ""
    overlay: str = "sleeve"
    not_fast: str = ""
    #: The part of ``tx_frames`` and ``rx_frames`` that the kernel forwarded.
    kernel_tx_frames: int = 0
    kernel_rx_frames: int = 0
    #: Why the flow cache does not take its flows; "" if it does, None if the router does not say.
    not_cached: str | None = None
    #: Of a direct path: the peer's datagrams come through a NAT.
    nat: bool = False
    #: ``rtt_us`` is that of echoes, and so of frames. Otherwise it includes both ends' event loops,
    #: and on a connection an acknowledgement over TCP.
    echoes: bool = False
    #: The sleeve is given up now, and not lossy; how often it or VXLAN was, in all and recently.
    silent: bool = False
    silences: int = 0
    flaps: int = 0
    #: The share of recent echoes without a response, from 0 to 1, on the overlay that ``overlay``
    #: names. It is that of round trips, like ping's. None: too few echoes.
    loss: float | None = None
    #: The link has lost a large share for ten seconds, and frames take another route if there is a
    #: better one. ``degraded`` then says so. Lossy VXLAN beside a sleeve is in ``not_fast`` alone.
    lossy: bool = False
    #: The age of the key that seals datagrams, None if unencrypted, and whether the peer renews
    #: keys.
    key_age_s: float | None = None
    renews_keys: bool = False

    @property
    def latency_us(self) -> int:
        """The round-trip time of frames; 0 if it is not known, as with a peer without echoes."""
        return self.rtt_us if self.echoes else 0


class FlowCacheReport(msgspec.Struct, frozen=True, tag=False):
    """The flow cache. ``reason`` says why it is off, "" if it is on.

    By the name of a container's port, ``refused_ports`` says why its flows are not cached, and
    ``delivered_bytes`` what the cache has put into the container, past the port's own counters.
    ``ipv6_reason`` says why flows and neighbours of IPv6 are left out.
    """

    reason: str = ""
    flows: int = 0
    packets: int = 0
    refused_ports: dict[str, str] = {}
    delivered_bytes: dict[str, int] = {}
    ipv6_reason: str = ""


class MacReport(msgspec.Struct, frozen=True, tag=False):
    """An entry of the FDB; ``age_s`` is the time since it was last refreshed."""

    mac: bytes
    peer: NameBytes
    nick: str
    age_s: int


class RouterReport(msgspec.Struct, frozen=True, tag="report"):
    """The response to a :class:`ReportRequest`. ``counters`` has every counter by name.

    ``joins`` are the kinds of super-frames that the bridge port should take ("tcp4", "tcp6",
    "udp4", "udp6"), ``joins_refused`` those of them that it has refused and not taken since.
    ``paths`` are the direct paths that frames take. ``relayed`` has the peers for which a path was
    wanted, each with the reason why frames do not take one.
    """

    id: int
    uptime_s: float
    loops: str
    capture: str
    mtu: int
    seq: int
    bridge_repairs: int
    counters: dict[str, int]
    forwarders: tuple[ForwarderReport, ...] = ()
    macs: tuple[MacReport, ...] = ()
    macs_total: int = 0
    joins: tuple[str, ...] = ()
    joins_refused: tuple[str, ...] = ()
    flow_cache: FlowCacheReport | None = None
    paths: tuple[ForwarderReport, ...] = ()
    relayed: dict[NameBytes, str] = {}
    #: The last error of each failing background task, by its name.
    failing_tasks: dict[str, str] = {}


ToRouter = (
    Snapshot
    | Delta
    | ReportRequest
    | OverlayMessage
    | OpenPath
    | PathRefused
    | PathVerdicts
    | OpenStream
    | FloodUpdate
    | Drain
)
ToControl = (
    RouterHello
    | NeedSnapshot
    | PathMtuChanged
    | OverlayMessage
    | OverlayEstablished
    | OverlayFailed
    | RemoteAddress
    | PathWanted
    | PathAddress
    | Listeners
    | AddressesClaimed
    | Leaving
    | BridgeRepaired
    | RouterReady
    | RouterReport
)

_encoder: Final = msgspec.msgpack.Encoder()
_to_router: Final = msgspec.msgpack.Decoder(ToRouter)
_to_control: Final = msgspec.msgpack.Decoder(ToControl)
#: Errors of msgspec for bytes that it cannot decode: its own, and Python's for text that is not
#: UTF-8 and for values that are nested too deeply.
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def encode(message: ToRouter | ToControl) -> bytes:
    """Encode a message: length header and body."""
    body = _encoder.encode(message)
    return _HEADER.pack(len(body)) + body


class MessageReader:
    """Splits a byte stream into message bodies; one per link and direction.

    It keeps nothing but the unfinished message at the end.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add bytes and yield complete bodies, oldest first.

        Raises:
            RemoteProtocolError: a length header above MESSAGE_LEN_MAX.
        """
        self._buffer += data
        while len(self._buffer) >= _HEADER.size:
            (length,) = _HEADER.unpack_from(self._buffer)
            if length > MESSAGE_LEN_MAX:
                raise RemoteProtocolError("control link: message longer than the limit")
            if len(self._buffer) < _HEADER.size + length:
                return
            body = bytes(self._buffer[_HEADER.size : _HEADER.size + length])
            del self._buffer[: _HEADER.size + length]
            yield body


def decode_for_router(body: bytes) -> ToRouter:
    """Decode the body of a message that control sent.

    Raises:
        RemoteProtocolError: the body is not a message of this schema.
    """
    try:
        message: ToRouter = _to_router.decode(body)
    except _UNREADABLE as err:
        raise RemoteProtocolError(f"control link: {err}") from err
    return message


def decode_for_control(body: bytes) -> ToControl:
    """Decode the body of a message that the router sent.

    Raises:
        RemoteProtocolError: the body is not a message of this schema.
    """
    try:
        message: ToControl = _to_control.decode(body)
    except _UNREADABLE as err:
        raise RemoteProtocolError(f"control link: {err}") from err
    return message
