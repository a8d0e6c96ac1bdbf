"""The results of the demo. The field names of :class:`Summary` are the keys of ``--json``."""

from __future__ import annotations

from typing import Any

import msgspec

from weftnet.lab.demo.addresses import Addresses


class PairResult(msgspec.Struct, frozen=True):
    """The measurements from one container to another. A figure is None if its test failed.

    ``ok`` means that ping, TCP and UDP worked by address. ``by_name`` means that the DNS name
    resolved correctly and that a ping to the result worked.
    """

    from_: str = msgspec.field(name="from")
    to: str
    ok: bool
    ping_ms: float | None
    tcp_gbps: float | None
    udp_gbps: float | None
    mtu: int
    by_name: bool = False


class ContainerResult(msgspec.Struct, frozen=True):
    """A container, with the address and the DNS name that its node gave it."""

    name: str
    node: str
    address: str
    dns_name: str


class RawResult(msgspec.Struct, frozen=True):
    """The measurements of the same machine without an overlay, over veth and bridges only."""

    ping_ms: float
    tcp_gbps: float
    udp_gbps: float


class LinkResult(msgspec.Struct, frozen=True):
    """One connection as ``node`` sees it. ``mtu`` is in bytes, None if not known yet."""

    node: str
    peer: str
    outbound: bool
    state: str
    overlay: str
    cipher: str
    mtu: int | None
    rtt_ms: float | None
    degraded: str


class Summary(msgspec.Struct, frozen=True):
    """The object that ``--json`` prints. ``nodes`` is the number of nodes.

    ``addresses`` is None only in a run without ``--json`` and ``--details``, which skips that step.
    """

    containers: tuple[ContainerResult, ...]
    pairs: tuple[PairResult, ...]
    connections: tuple[LinkResult, ...]
    addresses: Addresses | None
    raw: RawResult
    nodes: int
    encrypted: bool
    topology: str
    ipv6: bool

    @property
    def ok(self) -> bool:
        """True if all containers reach each other by address and by name."""
        return all(pair.ok and pair.by_name for pair in self.pairs)


class Hop(msgspec.Struct, frozen=True):
    """A point where the traced frame was captured, with its description and bytes there."""

    place: str
    lines: tuple[str, ...]
    data: bytes
    on_underlay: bool = False


class Details(msgspec.Struct, frozen=True):
    """The packet traces and the nodes' reports, for ``--details``."""

    arp_path: tuple[Hop, ...]
    ping_path: tuple[Hop, ...]
    reports: dict[str, dict[str, Any]]


class Findings(msgspec.Struct, frozen=True):
    """The results that the demo shows.

    ``unencrypted`` measures an extra pair for comparison with the network of host keys. It is None
    with ``--json``, ``--encrypted`` or ``--no-password``.
    """

    summary: Summary
    details: Details | None
    errors: tuple[str, ...]
    unencrypted: PairResult | None = None

    @property
    def ok(self) -> bool:
        """True if all pairs work, including the unencrypted pair."""
        return self.summary.ok and (self.unencrypted is None or self.unencrypted.ok)
