"""Two basic types of the policy compiler: kinds of traffic, and pieces of a table. Sans-IO."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto

import msgspec

from weftnet.base.ip import Family
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import Chain, Set, name_for
from weftnet.policy.kernel.pod_index import Wanted
from weftnet.policy.rules.model import Direction, Domains, NamedPort


class Path(Enum):
    """The kinds of traffic that have chains of their own."""

    INGRESS = auto()
    EGRESS = auto()
    #: Multicast and broadcast to a pod, which the bridge table filters.
    GROUPS = auto()
    #: From a pod to its own host.
    TO_NODE = auto()

    @property
    def direction(self) -> Direction:
        """The direction of the rules that apply."""
        return Direction.INGRESS if self in (Path.INGRESS, Path.GROUPS) else Direction.EGRESS


class Traffic(msgspec.Struct, frozen=True):
    """The packets of one address family and one :class:`Path`."""

    path: Path
    family: Family


class Parts(msgspec.Struct):
    """A piece of an nftables table: chains, and the counters and sets that they refer to, by name.

    ``sets`` have fixed elements. The other three maps only describe a set for one address family,
    and the compiler fills in its elements. For ``followed`` they come from all known pods of the
    cluster, for ``local_ports`` from the named ports of this host's pods, and for ``domains`` from
    the addresses that this host's pods have resolved by DNS.
    """

    chains: dict[str, Chain] = msgspec.field(default_factory=dict)
    counters: set[str] = msgspec.field(default_factory=set)
    sets: dict[str, Set] = msgspec.field(default_factory=dict)
    followed: dict[str, tuple[Wanted, Family]] = msgspec.field(default_factory=dict)
    local_ports: dict[str, tuple[NamedPort, Family]] = msgspec.field(default_factory=dict)
    domains: dict[str, tuple[Domains, Family]] = msgspec.field(default_factory=dict)

    def include(self, other: Parts) -> None:
        """Add everything of ``other``."""
        self.chains.update(other.chains)
        self.counters.update(other.counters)
        self.sets.update(other.sets)
        self.followed.update(other.followed)
        self.local_ports.update(other.local_ports)
        self.domains.update(other.domains)

    def add_chain(self, kind: str, rules: Iterable[Command]) -> str:
        """Add a chain with these rules; return its name."""
        content = tuple(rules)
        name = name_for(kind, content)
        self.chains[name] = Chain(content)
        return name
