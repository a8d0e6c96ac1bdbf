"""The rules of the host as the gateway of isolated networks, for ip and ip6. Without I/O.

Source of truth: docs/protocol/packet-filter.md#the-host-and-isolated-networks.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from weftnet.base.ip import Address, Family, Interface
from weftnet.host.firewall.expressions import (
    ACCEPT,
    DNATED,
    DROP,
    ESTABLISHED,
    MASQUERADE,
    REPLY,
    RETURN,
    daddr,
    match,
    meta,
    payload,
    saddr,
)
from weftnet.host.firewall.network_sets import INTERNAL, NAMED, OUTSIDERS, name_in
from weftnet.host.firewall.networks import Isolation
from weftnet.linux.packet_filter.nft import Command

#: Comment and statements of each rule.
_Rules = Iterator[tuple[str, list[Any]]]

_FROM_HOST: Final = match({"fib": {"result": "type", "flags": ["saddr"]}}, "local")


class Gateway:
    """The rules of one family.

    ``addresses`` are all that the host has on ``bridge``. ``exposed`` are the exposed ones, with
    whether each is masqueraded.
    """

    def __init__(
        self,
        isolation: Isolation,
        family: Family,
        bridge: str,
        addresses: Iterable[Interface],
        exposed: Mapping[Interface, bool],
    ) -> None:
        self._isolation, self._family, self._bridge = isolation, family, bridge
        self._own = {isolation.subnet_of(one): one for one in addresses if Family.of(one) is family}
        self._exposed = {one: exposed[one] for one in exposed if Family.of(one) is family}
        #: The addresses by which the user has asked for a gateway into a network.
        self._opened = list(filter(isolation.subnet_of, self._exposed))
        self._into, self._out_of = meta("oifname", bridge), meta("iifname", bridge)
        self._from_named, self._to_named = self._among("saddr"), self._among("daddr")
        self.not_from_named = self._among("saddr", op="!=")
        #: Whether the host has an address in any network.
        self.is_member = any(self._own)

    def _among(self, field: str, name: str = NAMED, op: str = "==") -> Command:
        return match(payload(self._family.nft, field), f"@{name_in(self._family, name)}", op)

    def routed(self, docker_bridges: Iterable[str]) -> _Rules:
        """Yield the filter for postrouting, where bridged packets differ from routed ones."""
        into, out_of, named = self._into, self._out_of, self._from_named
        yield "bridged, or from the host", [meta("iif", 0), ACCEPT]
        # these messages of the host seem to come from the interface by which they leave
        if self._family is Family.IPV6:
            yield "neighbour discovery", [match(payload("ip6", "hoplimit"), 255), ACCEPT]
        else:
            yield "IGMP", [meta("l4proto", socket.IPPROTO_IGMP), _FROM_HOST, ACCEPT]
        yield "into an internal network", [into, self._among("daddr", INTERNAL), DROP]
        yield "out of an internal network", [out_of, self._among("saddr", INTERNAL), DROP]
        yield "published ports", [DNATED, ACCEPT]
        yield "from a network to the overlay", [into, named, DROP]
        yield "from the overlay to a network", [out_of, into, self._to_named, DROP]
        whole = daddr(self._isolation.range_in(self._family))
        yield "from a network to the range", [out_of, named, whole, DROP]
        for bridge in docker_bridges:
            yield f"from a network to {bridge}", [out_of, meta("oifname", bridge), named, DROP]
        for each in self._opened:
            yield f"gateway {each}", [into, daddr(each.network), ACCEPT]
        yield "replies", [ESTABLISHED, REPLY, ACCEPT]
        yield "into a network", [into, self._to_named, DROP]

    def translated(self) -> _Rules:
        """Yield the first rules of forward: br_netfilter bridges what NAT turns back."""
        if self._isolation.internal:
            asked = {"ct": {"key": f"{self._family.nft} daddr", "dir": "original"}}
            for name, is_internal in (
                ("from", self._among("saddr", INTERNAL)),
                ("to", self._among("daddr", INTERNAL)),
                ("by the host's address in", match(asked, f"@{name_in(self._family, INTERNAL)}")),
            ):
                yield f"NAT {name} an internal network", [DNATED, self._out_of, is_internal, DROP]

    def forward(self) -> _Rules:
        """Yield the exceptions from the rules for the open networks."""
        yield "published ports, to a network", [self._into, DNATED, self._to_named, ACCEPT]

    def input(self) -> _Rules:
        """Yield the rule against packets from elsewhere whose replies would go into a network."""
        no_route = match({"fib": {"result": "oif", "flags": ["saddr", "iif"]}}, False)
        elsewhere = [
            saddr(self._isolation.range_in(self._family)),
            meta("iifname", self._bridge, "!="),
        ]
        yield "a network's address from elsewhere", [*elsewhere, self._from_named, no_route, DROP]

    def from_joined(self) -> _Rules:
        """Yield the exceptions from the rule that joined bridges keep their sources."""
        yield "from a network", [self._from_named, RETURN]
        yield "to a network", [self._to_named, RETURN]

    def masquerade_to(self, address: Address) -> Command:
        """Return the statement that gives packets to a container a source in its network.

        Masquerade takes the bridge's first address whose subnet fits, which may be the range.
        """
        subnet = self._isolation.subnet_with(address)
        own = None if subnet is None else self._own.get(subnet)
        return MASQUERADE if own is None else _snat(own)

    def postrouting(self) -> _Rules:
        """Yield the source NAT of routed packets, which comes before that of open networks."""
        for each, is_masqueraded in self._exposed.items():
            inside = each.network
            if each not in self._opened:
                to_outsider = [self._into, self._among("daddr", OUTSIDERS), daddr(inside)]
                yield f"outsiders of {each}", [*to_outsider, self._from_named, _snat(each)]
            elif is_masqueraded:
                yield f"gateway {each}", [saddr(inside, "!="), daddr(inside), _snat(each)]
            else:
                yield f"gateway {each}", [saddr(inside), self._from_named, RETURN]
        yield "to a network", [self._into, self._to_named, RETURN]
        yield "masquerade from a network", [self._out_of, self._from_named, MASQUERADE]


def _snat(address: Interface) -> Command:
    return {"snat": {"addr": str(address.ip), "flags": "fully-random"}}
