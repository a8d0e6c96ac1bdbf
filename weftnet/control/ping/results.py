"""Defines the results of ``weft ping``. These structs are also encoded as its JSON output.

Ref: docs/reference/scripting.md#weft-ping.
"""

from __future__ import annotations

import enum

import msgspec
from msgspec import field


class Verdict(enum.StrEnum):
    """Whether frames reach a target. Only a peer that cannot answer pings can be ``UNTESTED``."""

    OK = "ok"
    FAILED = "failed"
    UNTESTED = "untested"


class Code(enum.StrEnum):
    """The likely causes of a failure."""

    UNKNOWN_TARGET = "unknown-target"
    AMBIGUOUS_TARGET = "ambiguous-target"
    ROUTER_DOWN = "router-down"
    PEER_GONE = "peer-gone"
    PASSWORD_MISMATCH = "password-mismatch"
    PEER_SILENT = "peer-silent"
    PEER_ROUTER_DOWN = "peer-router-down"
    UDP_BLOCKED = "udp-blocked"
    RELAY_SILENT = "relay-silent"
    FRAMES_LOST = "frames-lost"
    NO_ROUTE = "no-route"
    CONTAINER_SILENT = "container-silent"
    MTU_BLACK_HOLE = "mtu-black-hole"


class Cause(msgspec.Struct, frozen=True, rename="pascal"):
    """The likely cause of a failure, and what to do."""

    code: Code
    text: str
    remedy: str


class PingError(Exception):
    """A failure before the first probe."""

    def __init__(self, code: Code, text: str, remedy: str) -> None:
        super().__init__(text)
        self.cause = Cause(code, text, remedy)


class Link(msgspec.Struct, frozen=True, rename="pascal"):
    """One hop of a route.

    If ``overlay`` is None, it stands for a part of the route that was not recorded, because the
    relays at its ends run Weave Net.
    """

    source: str = field(name="From")
    target: str = field(name="To")
    overlay: str | None = None
    encrypted: bool | None = None


class Path(msgspec.Struct, frozen=True, rename="pascal"):
    """The route that a probe has taken. ``hops`` lead to the peer and back.

    ``encrypted`` is True if all hops are encrypted, False if any hop is not, and None if unknown.
    """

    route: str
    address: str | None = None
    via: tuple[str, ...] = ()
    return_via: tuple[str, ...] = ()
    overlay: str | None = None
    encrypted: bool | None = None
    hops: tuple[Link, ...] = ()


class Probe(msgspec.Struct, frozen=True, rename="pascal", tag_field="Type", tag="probe"):
    """One probe; ``rtt_ms`` is None if it was lost."""

    target: str
    rtt_ms: float | None = field(default=None, name="RTTMilliseconds")
    path: Path | None = None


class Result(msgspec.Struct, rename="pascal", tag_field="Type", tag="result"):
    """The outcome for one target. ``name`` and ``nick_name`` are those of the peer or host."""

    target: str
    verdict: Verdict = Verdict.OK
    name: str | None = None
    nick_name: str | None = None
    address: str | None = None
    sent: int = 0
    received: int = 0
    rtt_ms: float | None = field(default=None, name="RTTMilliseconds")
    path: Path | None = None
    mtu: int | None = field(default=None, name="MTU")
    notes: list[str] = []
    cause: Cause | None = None
    #: The fraction of the router's recent echoes that were lost on the link to this peer.
    link_loss: float | None = None

    def fail(self, cause: Cause) -> None:
        """Record a failure."""
        self.verdict, self.cause = Verdict.FAILED, cause
