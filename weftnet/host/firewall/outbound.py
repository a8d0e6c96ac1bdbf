"""The rules that give containers outbound access through this host, without exposing them. Sans-IO.

They apply to networks that are not isolated. The host masquerades what their containers send out.
From outside, only replies and published ports get through.

Ref: docs/protocol/packet-filter.md#closed-gateways; docs/protocol/docker.md#ipv6-on-open-networks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from weftnet.base.ip import Address, Family, Network
from weftnet.host.firewall.expressions import (
    ACCEPT,
    DNATED,
    DROP,
    ESTABLISHED,
    INVALID,
    MASQUERADE,
    NOT_DNATED,
    REPLY,
    Rules,
    daddr,
    meta,
    saddr,
)
from weftnet.linux.packet_filter.nft import Command


def leaving_by(bridges: Collection[str]) -> Iterator[tuple[str, Command]]:
    """Yield the matches for packets to these bridges, each with a name for its rule's comment.

    A name that ends in ``*`` gets a match of its own, because older nft refuses it in a set.
    """
    patterns = {each for each in bridges if each.endswith("*")}
    yield "a runtime's bridge", meta("oifname", {"set": sorted({*bridges} - patterns)})
    yield from ((each, meta("oifname", each)) for each in sorted(patterns))


class Outbound(NamedTuple):
    """The rules for the closed subnets of one family. They skip the ``exposed`` subnets.

    The host has an address in each of ``gateways``, and :mod:`.ruleset` masquerades these subnets
    like exposed ones. In ``subnets``, the host has only a route to each of its containers.
    """

    bridge: str
    subnets: list[Network]
    gateways: list[Network]
    exposed: list[Network]

    def forward(self, runtime_bridges: Collection[str]) -> Rules:
        """Yield the rules that admit only replies and published ports from other interfaces.

        Also drop packets from the subnets to the bridges of container runtimes, unless the packets
        go to a published port.
        """
        for each in dict.fromkeys((*self.subnets, *self.gateways)):
            inbound = [meta("iifname", self.bridge, "!="), *self._to(each, self.exposed)]
            yield f"replies to {each}", [*inbound, ESTABLISHED, REPLY, ACCEPT]
            yield f"published ports of {each}", [*inbound, DNATED, ACCEPT]
            yield f"not exposed in {each}", [*inbound, DROP]
            leaving = [meta("oifname", self.bridge, "!="), *self._from(each, self.exposed)]
            if each in self.subnets:
                yield f"no translation from {each}", [INVALID, *leaving, DROP]
            for name, to_runtime in leaving_by(runtime_bridges):
                yield f"from {each} to {name}", [to_runtime, *leaving, NOT_DNATED, DROP]

    def postrouting(self) -> Rules:
        """Yield the rules that keep the subnets apart, and masquerade ``subnets``."""
        routed = meta("iifname", self.bridge)  # At this hook, a bridged packet has no iifname.
        leaving = meta("oifname", self.bridge, "!=")
        for each in self.gateways:
            # One gateway may serve several networks in its subnet, and routes between them.
            inbound = [routed, saddr(each, "!="), *self._to(each, self.exposed)]
            yield f"other subnets to the gateway's {each}", [*inbound, NOT_DNATED, DROP]
        for each in self.subnets:
            inbound = [routed, *self._to(each, self.with_address)]
            yield f"other subnets to {each}", [*inbound, NOT_DNATED, DROP]
            outbound = [leaving, *self._from(each, self.with_address)]
            yield f"outbound access of {each}", [*outbound, MASQUERADE]

    @property
    def with_address(self) -> list[Network]:
        """The subnets in which the host has an address."""
        return [*self.gateways, *self.exposed]

    def masquerade_to(self, address: Address) -> Command:
        """Return the source NAT for a container that connects to another's published port.

        Plain masquerade could choose the host's address in an isolated network, and the reply to
        that address would be dropped. So use the host address to which the client connected.
        """
        if any(address in each for each in self.with_address) or not self.subnets:
            return MASQUERADE
        original_daddr = {"ct": {"key": f"{Family.of(address).nft} daddr", "dir": "original"}}
        return {"snat": {"addr": original_daddr, "flags": "fully-random"}}

    def _from(self, subnet: Network, skipped: list[Network]) -> list[Command]:
        others = (saddr(each, "!=") for each in skipped)
        return [meta("iifname", self.bridge), saddr(subnet), *others]

    def _to(self, subnet: Network, skipped: list[Network]) -> list[Command]:
        others = (daddr(each, "!=") for each in skipped)
        return [meta("oifname", self.bridge), daddr(subnet), *others]
