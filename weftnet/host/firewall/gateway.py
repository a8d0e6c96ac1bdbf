"""The ip and ip6 rules for a host that acts as the gateway of isolated networks. Sans-IO.

An isolated network is a subnet whose containers may exchange traffic only with each other. The host
routes their outbound traffic and their published ports, but must not route between two networks.
:mod:`weftnet.host.firewall.isolation` has the rules for bridged frames, and defines the terms.
:mod:`weftnet.host.firewall.ruleset` puts the rules of this module into the node's chains.

Ref: docs/protocol/packet-filter.md#the-host-and-isolated-networks.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from weftnet.base.ip import Address, Family, Interface
from weftnet.host.firewall.expressions import (
    ACCEPT,
    DNATED,
    DROP,
    ESTABLISHED,
    INVALID,
    MASQUERADE,
    NOT_DNATED,
    REPLY,
    RETURN,
    Rules,
    daddr,
    match,
    meta,
    payload,
    saddr,
)
from weftnet.host.firewall.network_sets import FOREIGN_ADDRESSES, INTERNAL, NAMED
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.outbound import leaving_by
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import name_in

#: Excludes IGMP. For the host's own IGMP reports, the kernel gives the outgoing interface as the
#: incoming one too. So they would look like packets that are routed back to the bridge.
_NOT_IGMP: Final = meta("l4proto", socket.IPPROTO_IGMP, "!=")


class Gateway:
    """The gateway rules of one address family.

    ``addresses`` are all addresses that the host has on ``bridge``. ``exposed`` maps each exposed
    address to whether it is masqueraded. Those in ``closed`` are closed gateways.
    """

    def __init__(
        self,
        isolation: Isolation,
        family: Family,
        bridge: str,
        addresses: Iterable[Interface],
        exposed: Mapping[Interface, bool],
        closed: Collection[Interface] = (),
    ) -> None:
        self._isolation, self._family, self._bridge = isolation, family, bridge
        self._own = {
            isolation.subnet_of(address): address
            for address in addresses
            if Family.of(address) is family
        }
        self._exposed = {
            address: exposed[address] for address in exposed if Family.of(address) is family
        }
        #: The exposed addresses in isolated networks. By exposing such an address, the user has
        #: asked the host to route into that network.
        self._opened = [
            each for each in self._exposed if isolation.subnet_of(each) and each not in closed
        ]
        self._into, self._out_of = meta("oifname", bridge), meta("iifname", bridge)
        self._from_named, self._to_named = self._among("saddr"), self._among("daddr")
        self.not_from_named = self._among("saddr", op="!=")
        #: Whether the host has an address in any network.
        self.is_member = any(self._own)

    def _among(self, field: str, name: str = NAMED, op: str = "==") -> Command:
        return match(payload(self._family.nft, field), f"@{name_in(self._family, name)}", op)

    def translated(self) -> Rules:
        """Yield the rules against DNAT from or to internal networks.

        They must come first in the forward chain. If DNAT sends a packet back to the bridge,
        br_netfilter bridges it, and the rule that accepts bridged traffic would let it pass.
        """
        if self._isolation.internal:
            original_daddr = {"ct": {"key": f"{self._family.nft} daddr", "dir": "original"}}
            for name, is_internal in (
                ("from", self._among("saddr", INTERNAL)),
                ("to", self._among("daddr", INTERNAL)),
                (
                    "by the host's address in",
                    match(original_daddr, f"@{name_in(self._family, INTERNAL)}"),
                ),
            ):
                yield f"NAT {name} an internal network", [DNATED, self._out_of, is_internal, DROP]

    def forward(self, runtime_bridges: Collection[str]) -> Rules:
        """Yield the rules for packets that are routed between the bridge and other interfaces.

        At this hook, a packet that is routed from the bridge back to the bridge looks like a
        bridged one. So the bridge-family rules drop such a packet before it reaches the host.
        """
        into, out_of = self._into, self._out_of
        inbound, outbound = [into, self._to_named], [out_of, self._from_named]
        yield "into an internal network", [into, self._among("daddr", INTERNAL), DROP]
        yield "out of an internal network", [out_of, self._among("saddr", INTERNAL), DROP]
        yield "a network's address from elsewhere", [into, self._from_named, DROP]
        yield "published ports, to a network", [DNATED, *inbound, ACCEPT]
        yield "published ports, from a network", [DNATED, *outbound, ACCEPT]
        whole = daddr(self._isolation.range_in(self._family))
        yield "from a network to the range", [whole, *outbound, DROP]
        masqueraded = (saddr(one.network, "!=") for one in self._opened if not self._exposed[one])
        yield "untranslatable from a network", [INVALID, *outbound, *masqueraded, DROP]
        if self._opened:
            yield "replies from an exposed network", [ESTABLISHED, REPLY, *outbound, ACCEPT]
        for name, to_runtime in leaving_by(runtime_bridges):
            yield f"from a network to {name}", [to_runtime, *outbound, DROP]
        yield "replies to a network", [*inbound, ESTABLISHED, REPLY, ACCEPT]
        closed = (daddr(each.network, "!=") for each in self._opened)
        yield "into a network", [*inbound, *closed, DROP]

    def input(self) -> Rules:
        """Yield the rule that drops packets from other interfaces with a network's source address.

        The host would send its replies to such packets into that network.
        """
        no_route = match({"fib": {"result": "oif", "flags": ["saddr", "iif"]}}, False)
        elsewhere = [meta("iifname", self._bridge, "!=")]
        if not self._isolation.has_custom(self._family):  # A range test saves most set lookups.
            elsewhere.insert(0, saddr(self._isolation.range_in(self._family)))
        yield "a network's address from elsewhere", [*elsewhere, self._from_named, no_route, DROP]

    def from_joined(self) -> Rules:
        """Yield the rules that exempt isolated networks from the source NAT for joined bridges."""
        yield "from a network", [self._from_named, RETURN]
        yield "to a network", [self._to_named, RETURN]

    def masquerade_to(self, address: Address) -> Command:
        """Return the SNAT statement that gives packets to a container a source in its own network.

        Plain masquerade would use the bridge's first address whose subnet contains the container's.
        That may be the host's address for the whole range.
        """
        subnet = self._isolation.subnet_with(address)
        own = None if subnet is None else self._own.get(subnet)
        return MASQUERADE if own is None else _snat(own)

    def postrouting(self) -> Rules:
        """Yield the source NAT rules for routed packets.

        They come before the source NAT rules for networks that are not isolated.
        """
        # At this hook, only a routed packet has an incoming interface. Drop a packet that is routed
        # back to the bridge, because after SNAT it would look like one from the host itself.
        for name, end in (("from", self._from_named), ("to", self._to_named)):
            back = [self._out_of, self._into, NOT_DNATED]
            yield f"back to the bridge, {name} a network", [*back, end, _NOT_IGMP, DROP]
        for each, is_masqueraded in self._exposed.items():
            inside = each.network
            if each not in self._opened:
                to_foreign = [self._into, self._among("daddr", FOREIGN_ADDRESSES), daddr(inside)]
                yield f"outsiders of {each}", [*to_foreign, self._from_named, _snat(each)]
            elif is_masqueraded:
                yield f"gateway {each}", [saddr(inside, "!="), daddr(inside), _snat(each)]
            else:
                yield f"gateway {each}", [saddr(inside), self._from_named, RETURN]
        yield "to a network", [self._into, self._to_named, RETURN]
        yield "masquerade from a network", [self._out_of, self._from_named, MASQUERADE]


def _snat(address: Interface) -> Command:
    return {"snat": {"addr": str(address.ip), "flags": "fully-random"}}
