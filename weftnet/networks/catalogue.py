"""The networks that follow from the records of all hosts, and the winners of conflicts. Sans-IO.

Every node that has the same records finds the same winners. :mod:`weftnet.networks.core` defines
the terms.

Ref: docs/protocol/networks.md#conflicts.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv4Network

from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam.address import ADDRESS_MAX, Cidr, Range, format_address
from weftnet.ipam.rangeset import RangeSet
from weftnet.networks.subnets import Space, subnet_of
from weftnet.networks.wire import Claim, Settings, Usage, Value


class _Disjoint:
    """A set of networks whose subnets and slots do not overlap."""

    def __init__(self) -> None:
        self.networks: list[Settings] = []
        self._taken: list[tuple[Range, Settings]] = []

    def add(self, network: Settings) -> Settings | None:
        """Add a network and return None; if it overlaps one in the set, return that one instead."""
        for start, end in (ranges := network.ranges()):
            index = bisect.bisect_left(self._taken, end, key=lambda one: one[0].start)
            if index and self._taken[index - 1][0].end > start:
                return self._taken[index - 1][1]
        for each in ranges:
            bisect.insort(self._taken, (each, network), key=lambda one: one[0].start)
        self.networks.append(network)
        return None


class Catalogue:
    """The claims and usages of all hosts. The attributes are read-only."""

    def __init__(self, space: Space) -> None:
        self.space = space
        self.claims: dict[Settings, dict[PeerName, Claim]] = {}
        #: Open networks that hosts have removed, but that unaware peers may still have.
        self.remembered: dict[Settings, dict[PeerName, Claim]] = {}
        self.usages: dict[Cidr, dict[PeerName, Usage]] = {}
        # :meth:`rank` computes the following three attributes.
        #: The networks of each name, with the winner first.
        self.by_name: dict[str, list[Settings]] = {}
        #: For each loser of a conflict, the network that has won against it.
        self.lost_to: dict[Settings, Settings] = {}
        #: The networks that this host isolates, by subnet.
        self.enforced: dict[Cidr, Settings] = {}
        self._isolated: dict[int, set[Cidr]] = {}

    def update(self, host: PeerName, value: Value | None, *, exists: bool) -> Cidr | None:
        """Add or remove the value of a host's record; return the subnet concerned, if any."""
        if isinstance(value, Usage):
            _set(self.usages, value.subnet, host, value if exists else None)
            return value.subnet
        if isinstance(value, Claim) and self.is_valid(value):
            table = self.remembered if value.released else self.claims
            _set(table, value.settings, host, value if exists else None)
            return value.settings.subnet
        return None

    def is_valid(self, claim: Claim) -> bool:
        """Return whether a claim is valid here. One made for another address range may not be."""
        network = claim.settings
        if not network.isolated:
            return not (network.slot or network.subnet6)
        if network.slot and not self.space.is_custom(network.subnet):
            return False
        if (ipv6 := network.ipv6) is not None and not (
            may_be_custom(ipv6) and ipv6.num_addresses >= network.subnet.size
        ):
            return False
        return self.space.is_own(network.ring_subnet) and not claim.released

    def created(self, network: Settings) -> int:
        """Return the time at which the first host created a network."""
        return min(claim.created for claim in self.claims[network].values())

    def standing(self, value: Value | None) -> int | None:
        """Return the creation time of a claim's network; None if no host has that network.

        :meth:`rank` depends on this time, which does not change when a further host joins.
        """
        if isinstance(value, Claim) and value.settings in self.claims:
            return self.created(value.settings)
        return None

    def rank(self, own: Collection[Settings]) -> None:
        """Decide all conflicts, for a host that has the networks ``own``.

        An open network wins over an isolated one, and otherwise the older network wins.
        """
        # Stored networks of equal age may differ only in their IPv6 subnet. The one that has it
        # wins. All nodes must rank alike, so this order is part of the protocol.
        ranked = sorted(
            self.claims, key=lambda one: (one.isolated, self.created(one), not one.subnet6, one)
        )
        isolated = [one for one in ranked if one.isolated]
        self._isolated, self.lost_to, self.by_name = {}, {}, {}
        for one in isolated:
            self._isolated.setdefault(one.subnet.prefix_len, set()).add(one.subnet)
        open_within: dict[Cidr, list[Settings]] = {}
        winners = _Disjoint()
        for one in ranked:
            named = self.by_name.setdefault(one.name, [])
            if not one.isolated:
                for subnet in self.around(one.subnet):
                    open_within.setdefault(subnet, []).append(one)
            elif rival := _rival(one, named, open_within.get(one.subnet, [])) or winners.add(one):
                self.lost_to[one] = rival
                continue
            named.append(one)
        for one in self.lost_to:
            self.by_name[one.name].append(one)
        kept_open = {one.subnet for one in own if not one.isolated}
        enforced = _Disjoint()
        for one in sorted(isolated, key=lambda one: (one not in own, one in self.lost_to)):
            # Isolate a custom subnet only if this host has its network. On other hosts, the same
            # subnet may belong to a LAN or to a bridge.
            if one in own or not (one.slot or one.subnet in kept_open):
                enforced.add(one)
        self.enforced = {one.subnet: one for one in sorted(enforced.networks, key=_subnet)}

    def around(self, inner: Cidr) -> Iterator[Cidr]:
        """Yield the subnets of isolated networks that contain ``inner``."""
        for length, subnets in self._isolated.items():
            if length <= inner.prefix_len and (subnet := subnet_of(inner.addr, length)) in subnets:
                yield subnet

    def hosts(self, network: Settings) -> str:
        """Return the nicknames of the hosts that have a network, as text for a message."""
        claims = self.claims[network]
        return list_some(sorted(claim.nick or str(host) for host, claim in claims.items()))

    def conflict(self, network: Settings) -> str:
        """Return the text that explains why a network is a loser; "" if it is not a loser."""
        if (winner := self.lost_to.get(network)) is None:
            return ""
        if winner.name != network.name:
            return self.overlap(network, winner)
        return f"{self.difference(network, winner)} as on {self.hosts(network)}"

    def overlap(self, network: Settings, first: Settings) -> str:
        """Return the text that explains how a network overlaps the existing network ``first``."""
        ours, theirs = str(network.subnet), str(first.subnet)
        if not network.subnet.range.overlaps(first.subnet.range):
            ours, theirs = network.subnet6, first.subnet6
            if network.ring_subnet.range.overlaps(first.ring_subnet.range):
                ours, theirs = map(_with_slot, (network, first))
        return (
            f'the subnet {ours} of the network "{network.name}" overlaps {theirs} '
            f'of the network "{first.name}" on {self.hosts(first)}'
        )

    def difference(self, network: Settings, first: Settings) -> str:
        """Return the text that explains how a network differs from ``first``, of the same name."""
        pairs = zip(_described(first), _described(network), strict=True)
        has, other = next(pair for pair in pairs if pair[0] != pair[1])
        return f'the network "{first.name}" has {has} on {self.hosts(first)}, not {other}'

    def merged(self, network: Settings, ourself: PeerName, of_unaware: RangeSet) -> NamedNetwork:
        """Combine the records of all hosts about a network into its description for this host.

        ``of_unaware`` are the ranges that unaware peers own in the ring.
        """
        usages = self.usages.get(network.subnet, {}) if network.isolated else {}
        members = {host: each for host, each in usages.items() if each.member == network.name}
        is_held = any(each.gateway for each in members.values())
        foreign = RangeSet()
        if ourself in members:
            foreign.add(*(network.window if network.slot else network.subnet).range)
            # An unaware peer cannot announce its networks, so assume that it has members.
            known = list(of_unaware.clipped(network.subnet.range))
            known += [Range(a, b + 1) for each in members.values() for a, b in each.ranges]
            if network.gateway and not is_held:
                known.append(Range(network.gateway, network.gateway + 1))
            # The broadcast address is never foreign.
            known.append(Range(network.subnet.range.end - 1, network.subnet.range.end))
            for start, end in known:
                foreign.remove(start, min(end, network.subnet.range.end))
            # The ranges of a conflicting network are foreign, even if they were removed above.
            # During a partition, both networks may have borrowed addresses from the same part of
            # the ring.
            foreign = foreign.joined(
                RangeSet(self._of_rivals(network)).clipped(network.subnet.range)
            )
        return NamedNetwork(
            network.name,
            IPv4Network(network.subnet),
            IPv4Address(network.gateway) if network.gateway else None,
            network.internal,
            network.isolated,
            is_held,
            frozenset(
                IPv4Address(addr) for each in usages.values() for addr in each.foreign_addresses
            ),
            frozenset(self.claims.get(network, ())),
            self.conflict(network),
            tuple((IPv4Address(start), IPv4Address(end - 1)) for start, end in foreign),
            network.as_slot(),
            network.ipv6,
        )

    def _of_rivals(self, network: Settings) -> Iterator[Range]:
        """Yield the ranges announced by hosts that have a conflicting network, but not this one."""
        rivals = [loser for loser, winner in self.lost_to.items() if winner == network]
        for rival in (*rivals, *filter(None, [self.lost_to.get(network)])):
            if (rival.name, rival.ring_subnet) != (network.name, network.ring_subnet):
                for host, usage in self.usages.get(rival.subnet, {}).items():
                    if host in self.claims[rival] and host not in self.claims[network]:
                        yield from (
                            Range(a, b + 1) for a, b in usage.ranges if a <= b < ADDRESS_MAX
                        )


def _rival(network: Settings, named: list[Settings], within: list[Settings]) -> Settings | None:
    """Find the network that wins over an isolated one: of the same name, or open and within it."""
    for other in (*named, *within):
        if other.isolated or (other.name, other.subnet) != (network.name, network.subnet):
            return other
    return None


def _described(network: Settings) -> tuple[str, ...]:
    return (
        f"the subnet {network.subnet}",
        f"the gateway {format_address(network.gateway)}"
        if network.gateway
        else "an automatic gateway",
        f"internal={str(network.internal).lower()}",
        f"the IPv6 subnet {network.subnet6}" if network.subnet6 else "an automatic IPv6 subnet",
        f"the slot {network.ring_subnet} for {network.window}",
    )


def _with_slot(network: Settings) -> str:
    return f"{network.subnet} (slot {network.ring_subnet})" if network.slot else str(network.subnet)


def _subnet(network: Settings) -> Cidr:
    return network.subnet


def _set[Key, V](
    table: dict[Key, dict[PeerName, V]], key: Key, host: PeerName, value: V | None
) -> None:
    by_host = table.setdefault(key, {})
    if value is None:
        by_host.pop(host, None)
    else:
        by_host[host] = value
    if not by_host:
        del table[key]
