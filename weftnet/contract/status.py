"""Defines the records of connections, paths and peers that status and report show.

Each record is encoded directly as JSON. The keys, their order and their null values are a released
interface, so a new field must go last. A new field also needs a default, since the CLI decodes the
records of the preceding release too. None stands for a value that is unknown or does not apply.

Ref: docs/reference/scripting.md#status-texts.
"""

from __future__ import annotations

import datetime as dt
import enum
from collections.abc import Sequence
from typing import Any, Final, Self

import msgspec

from weftnet.base.names import PeerName
from weftnet.contract.overlays import TCP

LOSS_REMEDY: Final = (
    "look for an overloaded or faulty line, or a limit on UDP, between the hosts; "
    "'ping' or 'mtr' to the host's address shows where"
)
#: The beginnings of two of the reasons in ``degraded``.
LOSSY: Final = "lossy: "
OVER_TCP: Final = "frames go over TCP"
#: The beginnings of the reasons in ``not_fast`` that follow from the configuration.
_CHOSEN: Final = ("it is encrypted", "--no-fastdp")
#: The words of a field's name that its key does not simply capitalise.
_WORDS: Final = {"nick": "NickName", "s": "Seconds", "ms": "Milliseconds"} | {
    word.lower(): word
    for word in ("DNS", "ID", "IP", "IPAM", "IPs", "MACs", "MTU", "NAT", "RTT", "TTL", "UID")
}


def _key(field: str) -> str:
    return "".join(_WORDS.get(word, word.title()) for word in field.split("_"))


class Record(msgspec.Struct, frozen=True, rename=_key):
    """A struct whose JSON keys are in Pascal case, as in Weave Net."""


class OfPeer(Record, frozen=True):
    """A record about the peer with this name and nickname."""

    name: str
    nick: str

    @property
    def peer(self) -> PeerName:
        """The peer's name as a :class:`PeerName`."""
        return PeerName(bytes.fromhex(self.name.replace(":", "")))

    @property
    def label(self) -> str:
        """Name and nickname, as texts show them."""
        return f"{self.name}({self.nick})"


class LinkRecord(OfPeer, frozen=True):
    """A connection as the peer at one of its ends reports it; ``name`` is the other end."""

    address: str
    outbound: bool
    established: bool


class PeerRecord(OfPeer, frozen=True):
    """A peer and its connections."""

    uid: int | None = None
    short_id: int | None = None
    version: int | None = None
    connections: Sequence[LinkRecord] = ()


class ConnectionRecord(Record, frozen=True):
    """A connection of this node, or a target address to which the node is not connected.

    For a connection, ``state`` is "established" or "pending". For a target, ``name`` is None, and
    ``state`` is one of these:

    - "waiting": the first attempt has not begun.
    - "connecting": the first attempt is in progress.
    - "failed": an attempt has failed, and the next has not begun.
    - "retrying": an attempt is in progress after a failure.

    The first five fields are the same as in Weave Net. ``mtu`` is the MTU of the overlay, and
    ``path_mtu`` is the path MTU of the underlay. ``ipc.ForwarderReport`` explains the measurements.
    """

    address: str
    outbound: bool
    state: str
    info: str = ""
    attrs: dict[str, Any] | None = None
    name: str | None = None
    nick: str | None = None
    overlay: str | None = None
    encrypted: bool | None = None
    cipher: str | None = None
    mtu: int | None = None
    path_mtu: int | None = None
    rtt_ms: float | None = None
    degraded: str | None = None
    not_fast: str | None = None
    cached: bool | None = None
    not_cached: str | None = None
    key_age_s: int | None = None
    key_renewal: bool | None = None
    host_key: str | None = None
    error: str | None = None
    retry_at: str | None = None
    loss: float | None = None
    #: The time until the peer acknowledges a probe. It replaces ``rtt_ms`` if the peer does not
    #: answer echoes.
    ack_ms: float | None = None
    #: Messages are encrypted and datagrams are not, since both ends trust the other's subnet.
    trusted: bool | None = None
    #: For a target: the peer that the topology shows at its IP address, if there is exactly one.
    likely_name: str | None = None
    #: Why ``--trusted-subnets`` does not apply to the connection, on a node that has the option.
    not_trusted: str | None = None

    @classmethod
    def of_peer(
        cls, peer: PeerName, nick: str, address: str, state: str, *, outbound: bool, **more: Any
    ) -> Self:
        """Return the record of a connection, without the router's measurements."""
        plain: dict[str, Any] = {"overlay": "sleeve", "encrypted": False, "trusted": False}
        return cls(address, outbound, state, name=str(peer), nick=nick, **plain | more)

    @classmethod
    def of_target(
        cls, address: str, state: str, error: str | None, retry_at_s: float | None
    ) -> Self:
        """Return a target's record; ``info`` is worded as in Weave Net 2.8.1 mesh/status.go."""
        retry_at = None if retry_at_s is None else rfc3339(retry_at_s)
        when = retry_at.replace("T", " ").replace("Z", " +0000 UTC") if retry_at else "never"
        infos = {"failed": f"{error or ''}, retry: {when}", "waiting": f"until: {when}"}
        info = infos.get(state, error or "")
        return cls(address, True, state, info, error=error, retry_at=retry_at)


class DirectPath(Record, frozen=True):
    """A direct path, with the measurements of a :class:`ConnectionRecord`."""

    address: str
    nat: bool
    overlay: str
    cipher: str
    mtu: int
    rtt_ms: float | None = None
    not_fast: str | None = None
    cached: bool | None = None
    not_cached: str | None = None
    key_age_s: int | None = None
    key_renewal: bool | None = None
    sent_bytes: int = 0
    received_bytes: int = 0
    loss: float | None = None
    ack_ms: float | None = None
    path_mtu: int | None = None
    degraded: str | None = None

    @property
    def encrypted(self) -> bool:
        """True if its datagrams are encrypted."""
        return self.cipher != "none"


def faults_of(link: ConnectionRecord | DirectPath) -> list[str]:
    """Return what is wrong with a connection or direct path, such as why it uses TCP."""
    faults = [link.degraded] if link.degraded else []
    if isinstance(link, ConnectionRecord) and link.state != "established":
        return faults or ["TCP is connected, but UDP does not pass"]
    if link.overlay == TCP:
        if OVER_TCP not in (link.degraded or ""):
            faults.append(f"UDP does not pass, so {OVER_TCP}, which is slower")
    elif link.not_fast and link.cipher != "aes-256-gcm" and not link.not_fast.startswith(_CHOSEN):
        faults.append(f"no fast path: {link.not_fast}")
    return faults


class RouteKind(enum.StrEnum):
    """How frames reach a peer. ``IDLE`` means that no frames flow now, and any would be relayed."""

    CONNECTION = "connection"
    DIRECT = "direct"
    RELAYED = "relayed"
    IDLE = "idle"
    UNREACHABLE = "unreachable"


class PeerPath(OfPeer, frozen=True):
    """The path to one peer.

    ``via`` is the next hop of relayed frames. ``is_neighbour`` is true if this node has a
    connection to the peer.
    """

    route: RouteKind
    via: str | None = None
    reason: str | None = None
    path: DirectPath | None = None
    via_nick: str | None = None
    is_neighbour: bool = False


class ForwarderRecord(OfPeer, frozen=True):
    """The router's side of a connection or direct path; see ``ipc.ForwarderReport``."""

    address: str
    state: str
    cipher: str
    mtu: int
    path_mtu: int | None = None
    rtt_ms: float | None = None
    heard_seconds_ago: float | None = None
    stack_fragmentation: bool = False
    degraded: str | None = None
    segments_refused: str | None = None
    overlay: str = "sleeve"
    not_fast: str | None = None
    cached: bool | None = None
    not_cached: str | None = None
    tx_frames: int = 0
    tx_datagrams: int = 0
    tx_bytes: int = 0
    rx_frames: int = 0
    rx_datagrams: int = 0
    rx_bytes: int = 0
    kernel_tx_frames: int = 0
    kernel_rx_frames: int = 0
    loss: float | None = None
    silent: bool = False
    silences: int = 0
    lossy: bool = False


class Restart(Record, frozen=True):
    """An unplanned restart of ``control``, the ``router`` or the whole ``node``.

    ``time`` is when the process ended. ``reason`` completes a sentence that begins with
    :attr:`subject`.
    """

    process: str
    time: str
    reason: str

    @property
    def subject(self) -> str:
        """The name of the process, as the subject of a sentence."""
        return self.process if self.process == "control" else f"the {self.process}"


def rfc3339(moment_s: float) -> str:
    """Format a Unix time in seconds as ``2026-11-22T20:23:10Z``."""
    return f"{dt.datetime.fromtimestamp(int(moment_s), tz=dt.UTC):%Y-%m-%dT%H:%M:%SZ}"
