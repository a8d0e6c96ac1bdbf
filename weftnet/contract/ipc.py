"""Defines the messages and the framing of the control link between a node's two processes.

The router process forwards frames, and the control process gives it peers, connections and routes.
Control listens on a Unix stream socket, and the router dials. Each message is a 4-byte big-endian
length followed by one msgpack-encoded tagged struct.

The router sends :class:`RouterHello` first. Control responds with a :class:`Snapshot`, and then
sends :class:`SnapshotDelta` messages whose ``seq`` grows by one. If the router sees a gap in
``seq``, it asks for a new snapshot with :class:`NeedSnapshot`. It may send events at any time.

Both ends treat undecodable bytes as a :class:`~weftnet.base.errors.RemoteProtocolError`. The link
is then closed and dialled again, and the router keeps forwarding with the state that it has.

Sans-IO. See docs/internals/architecture.md, and docs/reference/glossary.md for the terms.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator
from ipaddress import ip_address, ip_network
from typing import Annotated, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family

SCHEMA_VERSION: Final = 5
MESSAGE_LEN_MAX: Final = 64 * 1024 * 1024
_HEADER: Final = struct.Struct("!I")

#: A peer name or a MAC address, which a message holds as 6 bytes.
NameBytes = bytes
#: Why the flow cache must leave out all flows, and why it must leave out IPv6. Each reason names a
#: rule of the host's packet filter that has to see every packet, and is "" if there is none.
PerPacketReasons = tuple[str, str]
NOT_READ: Final = ("the packet filter has not been read yet",) * 2
_Uint32 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]


def is_trusted(addr: str, subnets: Collection[str]) -> bool:
    """Return whether ``addr`` is in one of the trusted ``subnets``. No subnets means no limit."""
    return not subnets or any(ip_address(addr) in ip_network(each) for each in subnets)


def _without_key(message: msgspec.Struct) -> str:
    names = (name for name in message.__struct_fields__ if name != "key")
    shown = (f"{name}={getattr(message, name)!r}" for name in names)
    return f"{type(message).__name__}({', '.join(shown)})"


class PeerSpec(msgspec.Struct, frozen=True, tag=False, gc=False):
    """A router of the mesh. It may be a neighbour, a distant peer, or this node's own router.

    ``short_id`` is the peer's number in VXLAN datagrams, -1 if the peer has none.
    """

    name: NameBytes
    nick: str
    short_id: int = -1


class PathGrant(msgspec.Struct, frozen=True, tag=False):
    """The conditions under which control has agreed to a direct path or a connection.

    The router only stores the grant. If control restarts, the router reports the grant to the new
    process, which can then check whether the path or connection is still allowed.

    ``proof`` is a salted hash of this node's name and its password. If ``peer_key``, the peer's
    host key, is set, this node's own host key takes the place of the password in the hash.
    ``to_owner`` is true if the peer owned a part of the IPAM ring at the time of the grant.
    """

    salt: bytes
    proof: bytes
    to_owner: bool = False
    peer_key: bytes = b""

    def __repr__(self) -> str:
        return f"PathGrant(to_owner={self.to_owner})"


class ConnectionSpec(msgspec.Struct, frozen=True, tag=False):
    """A connection to a neighbour, as the router needs it in order to exchange datagrams.

    Addresses:

    - ``addr``, ``port``: the neighbour's IP address and UDP port. They are "" and 0 if the
      neighbour dialled. The router then learns them from the neighbour's first heartbeat.
    - ``source``: our own address that the neighbour dialled, or that we dialled from; "" for any.
      Datagrams leave from this address, since firewalls and NAT on the path may let nothing else
      through. The router stops using the address when the host's routes change.
    - ``remote``: the neighbour's address on the TCP connection.

    Identity and progress:

    - ``uid``: the connection UID in heartbeats.
    - ``outbound``: True if this node dialled.
    - ``conn``: control's number for the mesh connection. A different number means a different
      connection with its own state.
    - ``heard_us``: the neighbour has confirmed over TCP that it received one of our heartbeats.
    - ``established``, ``acked``: the previous router process had established the connection, and
      had acknowledged one of the neighbour's heartbeats. These two fields preserve the progress of
      an unencrypted connection across a restart of the router.

    Packet size:

    - ``bridge_loses``: the neighbour is a Weave Net router, whose bridge drops packets that are too
      long without an ICMP error. ``bridge_mtu`` is that bridge's likely MTU, or 0 for no limit.

    Fast path:

    - ``fast``: both ends support Weave's fast datapath, so the kernel may forward frames by VXLAN.
    - ``fast_heard_us``: the neighbour has received one of our VXLAN heartbeats.
    - ``fast_offer``: the neighbour's IPsec offer (:mod:`weftnet.crypto.esp`); b"" until it arrives.
    - ``not_offered``: why this node has not offered the fast datapath; "" if it has.

    Encryption:

    - ``cipher``: a label of :class:`weftnet.crypto.ciphers.Cipher`: "none", "secretbox" or
      "aes-256-gcm".
    - ``key``: the cipher's key of 32 bytes, or empty without encryption. ``repr`` does not show it.
      The router reads the key only when the connection begins. After the first key renewal, control
      overwrites this field with random bytes, since the first key is no longer needed.
    - ``renews_keys``: the neighbour renews keys.
    - ``trusted``: the trusted subnets, if they are the reason why a network with a password leaves
      these datagrams unencrypted. The connection must not use any address outside these subnets.
    - ``grant``: see :class:`PathGrant`. Without it, the router keeps using the connection only
      briefly if control goes down.

    Other capabilities:

    - ``overlaps``: the neighbour uses old and new routes at once, and suppresses duplicates.
    - ``echoes``: the neighbour answers echo requests.
    - ``streams``: both ends offer to send frames over a TCP stream if UDP is blocked.
    - ``standby``: UDP is blocked, and frames reach the neighbour through the stream of another
      connection. This connection therefore waits for UDP without a time-out.
    """

    peer: NameBytes
    addr: str
    port: int
    uid: int = 0
    outbound: bool = True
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
        """The IP family of the connection's datagrams. IPv6 needs ``addr`` or ``source`` set."""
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
    #: The neighbour ``via`` does not answer echo requests, but there is no other route.
    last_resort: bool = False


class BroadcastRoute(msgspec.Struct, frozen=True, tag=False, gc=False):
    """The neighbours ``via`` to which this router forwards the frames that the peer ``src`` floods.

    Only frames that arrive from the neighbour ``parent`` are forwarded; b"" means any neighbour.
    """

    src: NameBytes
    via: tuple[NameBytes, ...]
    parent: NameBytes = b""


class Snapshot(msgspec.Struct, frozen=True, tag="snapshot"):
    """The complete state that the router needs. It replaces the router's earlier state.

    - ``seq``: the sequence number of this state.
    - ``is_encrypted``: future connections may be encrypted, so MTUs must leave room for that.
    - ``allows_unencrypted``: future connections may be unencrypted.
    - ``cut``: the neighbours whose connection was aborted rather than closed. Their routers may
      still be running, even if there is no new connection yet.
    - ``young``: control has only just started. The router then treats every neighbour that the
      snapshot does not name as if it were in ``cut``, and so keeps its connection for a while.
    - ``fast_path_off_reason``: why the fast path is off for all neighbours; "" if it is on.
    - ``paths``: control negotiates direct paths. In a network with a password, a path may be
      unencrypted only between addresses of the subnets in ``trusted``.
    - ``drains``: control understands the message :class:`Leaving`.
    - ``revoked``: the peers with which the router must exchange no frames, even if it has retained
      a connection, a path or a route to them.
    - ``mixed``: the network has host keys, but also has peers without encryption.
    - ``underlay_mtu``: the MTU towards the other hosts, less 20 bytes if they are reached by IPv6.
      0 if control does not know it.
    - ``per_packet``: None until a new control has read the host's rules. The router then keeps the
      reasons that it has.
    """

    seq: int
    name: NameBytes
    nick: str
    peers: tuple[PeerSpec, ...] = ()
    connections: tuple[ConnectionSpec, ...] = ()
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
    underlay_mtu: int = 0
    per_packet: PerPacketReasons | None = NOT_READ


class SnapshotDelta(msgspec.Struct, frozen=True, tag="delta"):
    """A change from state ``seq - 1`` to state ``seq``, which the router applies atomically.

    Each peer and connection is added, or replaces the one with the same name. ``unicast``,
    ``broadcast``, ``revoked`` and ``per_packet`` each replace their whole value, unless they are
    None. ``cut`` has the same meaning as in a :class:`Snapshot`.
    """

    seq: int
    peers: tuple[PeerSpec, ...] = ()
    peers_gone: tuple[NameBytes, ...] = ()
    connections: tuple[ConnectionSpec, ...] = ()
    connections_gone: tuple[NameBytes, ...] = ()
    cut: tuple[NameBytes, ...] = ()
    unicast: tuple[UnicastRoute, ...] | None = None
    broadcast: tuple[BroadcastRoute, ...] | None = None
    revoked: frozenset[NameBytes] | None = None
    per_packet: PerPacketReasons | None = None


class PathCandidate(msgspec.Struct, frozen=True, tag=False):
    """An address at which a peer may be reachable.

    ``own`` is true if the address belongs to the peer's host, and false if it belongs to a NAT.
    """

    addr: str
    port: int
    own: bool


class PathVerdicts(msgspec.Struct, frozen=True, tag="path verdicts"):
    """Control's decisions about the direct paths to peers that are missing from the topology.

    - ``kept``: the peers whose paths stay open.
    - ``ended``: the peers whose paths must close, each with the reason. It may also name retained
      connections, which the router still uses although their TCP connection is gone.
    - ``held``: the peers that other routers reach over a retained connection. This router keeps its
      routes to these peers.

    ``kept`` and ``held`` apply until the next such message, or until the control link is reopened.
    """

    kept: frozenset[NameBytes] = frozenset()
    ended: dict[NameBytes, str] = {}
    held: frozenset[NameBytes] = frozenset()


class OpenPath(msgspec.Struct, frozen=True, tag="path"):
    """A direct path that the control processes of both ends have agreed on.

    After this message the router maintains the path by itself. ``outbound`` is true if this node
    made the offer. ``vni_in`` is the VNI that we chose, and ``vni_out`` is the VNI that the peer
    chose. The other fields are as in :class:`ConnectionSpec`.
    """

    peer: NameBytes
    uid: int
    outbound: bool
    candidates: tuple[PathCandidate, ...]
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
    """A TCP stream for the frames of a connection.

    Control passes the stream's socket by SCM_RIGHTS, and ``inode`` identifies that socket.
    """

    peer: NameBytes
    conn: int
    inode: int


class FloodSettings(msgspec.Struct, frozen=True, tag=False):
    """How a router limits floods; the fields are those of ``wn_flood_settings``."""

    prefix: Annotated[bytes, msgspec.Meta(max_length=12)] = b""
    first: _Uint32 = 0
    last: _Uint32 = 0
    floods_per_s: _Uint32 = 0
    #: The router of 0.6.0 requires these fields while it waits for a handover. With these values it
    #: floods all multicast, and takes no MAC address for one that was derived from an IP address.
    mac_prefix: bytes = b"\xff\xff\xff"
    multicast: bool = False
    snoops: bool = False


class FloodUpdate(msgspec.Struct, frozen=True, tag="floods"):
    """The settings for limiting floods, and a change to the router's table of receivers.

    If ``settings`` is None, the router floods without limits. ``removed`` and ``added`` are sorted
    table entries (see :mod:`weftnet.contract.floods`). With ``replace``, all other entries are
    removed. The router discards the settings and the table when the control link closes.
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

    The flags are always set. Control of 0.6.0, which runs next to this router in a rollback, would
    otherwise not use direct paths, flood limits, verdicts, streams and echoes.
    """

    schema: int
    pid: int
    instance: int
    paths: bool = True
    floods: bool = True
    verdicts: bool = True
    streams: bool = True
    echoes: bool = True


class NeedSnapshot(msgspec.Struct, frozen=True, tag="snapshot?"):
    """A request for a new snapshot: state ``got`` arrived where ``have + 1`` was due."""

    have: int
    got: int


class PathMtuChanged(msgspec.Struct, frozen=True, tag="pmtu"):
    """An event: the overlay MTU towards ``peer`` is now ``mtu`` bytes.

    ``pmtu_bytes`` is the path MTU of the underlay.
    """

    peer: NameBytes
    mtu: int
    pmtu_bytes: int


class OverlayMessage(msgspec.Struct, frozen=True, tag="overlay"):
    """A message that two neighbouring routers exchange over the TCP connection of the mesh.

    Control passes these messages on in both directions. Sent to the router, the message is what the
    neighbour has sent. Sent to control, it is what control must send to the neighbour. ``kind`` is
    the message's sub-tag, and ``data`` holds the bytes after the sub-tag.

    If ``overlay`` is "sleeve", kind 1 means "heartbeat received", 2 "fragments received" and 3
    "path MTU verified". Control does not pass kind 1 to the router, but sets
    ``ConnectionSpec.heard_us`` instead. Kinds 2 and 3 acknowledge probes that the router repeats,
    so the loss of one such message is harmless.

    If ``overlay`` is "fastdp", the message is about VXLAN. The router sends kind 0 when it has
    received a heartbeat, and kind 2 when heartbeats no longer arrive. It learns of the neighbour's
    acknowledgement from ``ConnectionSpec.fast_heard_us``.

    Ref: docs/protocol/sleeve.md#control-messages.
    """

    peer: NameBytes
    conn: int
    kind: int
    data: bytes = b""
    overlay: str = "sleeve"


class OverlayEstablished(msgspec.Struct, frozen=True, tag="established"):
    """An event: the neighbour has acknowledged our heartbeat, so frames may use this connection.

    The router repeats the event with ``key_renewed`` set when the key from the handshake is no
    longer needed.
    """

    peer: NameBytes
    conn: int
    key_renewed: bool = False


class OverlayFailed(msgspec.Struct, frozen=True, tag="failed"):
    """An event: datagrams do not get through.

    Control closes the connection, and shows ``reason`` to the user.
    """

    peer: NameBytes
    conn: int
    reason: str


class RemoteAddress(msgspec.Struct, frozen=True, tag="address"):
    """An event: a heartbeat has revealed the neighbour's UDP address, or a change of it."""

    peer: NameBytes
    conn: int
    addr: str
    port: int


class PathWanted(msgspec.Struct, frozen=True, tag="path?"):
    """An event: frames for ``peer`` are relayed, and the router wants a direct path instead.

    ``failures`` counts the consecutive attempts that have failed.
    """

    peer: NameBytes
    failures: int = 0


class PathAddress(msgspec.Struct, frozen=True, tag="path address"):
    """An event that gives the remote address of a direct path or of a retained connection.

    A retained connection is one that the router still uses although its TCP connection is gone.
    ``addr`` is "" when the path or the connection has ended.
    """

    peer: NameBytes
    addr: str = ""
    port: int = 0
    grant: PathGrant | None = None
    #: The router forwards frames over the path.
    usable: bool = False
    retained: bool = False
    #: The peers that are missing from the topology, but that the router still routes to over this
    #: retained connection.
    behind: tuple[NameBytes, ...] = ()


class AddressesClaimed(msgspec.Struct, frozen=True, tag="claimed"):
    """An event that the router of 0.6.0 sends while it waits for a handover. Control ignores it."""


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
    #: Always set, for control of 0.6.0; see :class:`RouterHello`.
    pings: bool = True


class ForwarderReport(msgspec.Struct, frozen=True, tag=False):
    """The router's report on the datagrams of one connection.

    All counts begin at the start of the connection.

    - ``state``: "waiting" (the neighbour's address is not known yet), "pending" (our
      heartbeats are not acknowledged yet), "established" or "failed".
    - ``pmtu_bytes``: the underlay's path MTU; 0 while it is unknown.
    - ``rtt_us``: the median of the last few round-trip times; 0 before the first measurement. See
      also ``echoes``.
    - ``degraded``: a fault in spite of which the connection works, or "". Examples are missing
      heartbeats, lost fragments, and a path MTU below the value that the kernel assumes.
    - ``segments_refused``: the error with which the kernel refuses UDP GSO (UDP_SEGMENT) on this
      path; "" if the kernel accepts UDP GSO.
    - ``overlay``: "fastdp" while the kernel forwards the frames, "tcp" while they go over a TCP
      stream, and otherwise "sleeve". The counts include the frames that the kernel has forwarded.
    - ``not_fast``: why the kernel does not forward the frames.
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
    state: str = "waiting"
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
    #: Why the flow cache does not handle this connection's flows. It is "" if the cache handles
    #: them, and None if the router does not report this.
    not_cached: str | None = None
    #: For a direct path: the peer's datagrams arrive through a NAT.
    nat: bool = False
    #: True if ``rtt_us`` was measured by echoes, and so equals the round-trip time of frames. If
    #: false, ``rtt_us`` includes delays in the event loops of both ends. On a connection, it then
    #: also includes the time for an acknowledgement over TCP.
    echoes: bool = False
    #: ``silent``: frames avoid the sleeve now because its echoes go unanswered (not because it is
    #: lossy). ``silences`` counts how often frames have had to avoid the sleeve or VXLAN so far,
    #: and ``flaps`` counts only the recent cases.
    silent: bool = False
    silences: int = 0
    flaps: int = 0
    #: The fraction of recent echoes that got no response, from 0 to 1, on the overlay that
    #: ``overlay`` names. It counts round trips, as ping does. None means too few echoes.
    loss: float | None = None
    #: The link has lost a large fraction of its echoes for ten seconds, and frames take another
    #: route if there is a better one. ``degraded`` then reports the loss. If only VXLAN is lossy
    #: and the sleeve can replace it, the loss is reported in ``not_fast`` alone.
    lossy: bool = False
    #: The age of the key that encrypts the datagrams; None if they are unencrypted.
    key_age_s: float | None = None
    #: The peer renews keys.
    renews_keys: bool = False

    @property
    def latency_us(self) -> int:
        """The round-trip time of frames; 0 if it is not known, as with a peer without echoes."""
        return self.rtt_us if self.echoes else 0


class FlowCacheReport(msgspec.Struct, frozen=True, tag=False):
    """The router's report on the flow cache.

    - ``reason``: why the cache is off; "" if it is on.
    - ``refused_ports``: for a container's bridge port, by name, why its flows are not cached.
    - ``delivered_bytes``: for each port, the bytes that the cache has delivered to the container.
      The port's own counters do not include these bytes.
    - ``ipv6_reason``: why the cache leaves out IPv6 flows and IPv6 neighbours.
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
    """The response to a :class:`ReportRequest`.

    - ``counters``: every counter, by name.
    - ``joins``: the kinds of coalesced super-frames that the bridge port should accept ("tcp4",
      "tcp6", "udp4", "udp6").
    - ``joins_refused``: the kinds that the port has refused, and has not accepted since.
    - ``paths``: the direct paths over which frames are forwarded.
    - ``relayed``: the peers for which the router wanted a direct path, each with the reason why its
      frames are still relayed.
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
    #: The last error of each failing background task, by the task's name.
    failing_tasks: dict[str, str] = {}


ToRouter = (
    Snapshot
    | SnapshotDelta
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
    | AddressesClaimed
    | Leaving
    | BridgeRepaired
    | RouterReady
    | RouterReport
)

_encoder: Final = msgspec.msgpack.Encoder()
_to_router: Final = msgspec.msgpack.Decoder(ToRouter)
_to_control: Final = msgspec.msgpack.Decoder(ToControl)
#: The errors that msgspec raises for bytes that it cannot decode. Besides its own error, it raises
#: Python's errors for text that is not UTF-8 and for values that are nested too deeply.
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def encode(message: ToRouter | ToControl) -> bytes:
    """Encode a message: length header and body."""
    body = _encoder.encode(message)
    return _HEADER.pack(len(body)) + body


class MessageReader:
    """Splits a byte stream into message bodies. Each direction of a link needs its own reader.

    The reader buffers only the unfinished message at the end of the stream.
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
