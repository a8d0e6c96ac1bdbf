"""The rules that give containers of open networks outbound access through this host. Sans-IO.

An open network is a named network that is not isolated. The host masquerades what its containers
send out, but does not expose them: from outside, only replies and published ports get through.

Ref: docs/protocol/docker.md#ipv6-on-open-networks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from weftnet.base.ip import Address, Family, Network
from weftnet.host.firewall.expressions import (
    ACCEPT,
    DNATED,
    DROP,
    ESTABLISHED,
    INVALID,
    MASQUERADE,
    NOT_DNATED,
    daddr,
    meta,
    saddr,
)
from weftnet.linux.packet_filter.nft import Command

#: Comment and statements of each rule.
_Rules = Iterator[tuple[str, list[Any]]]


class Outbound(NamedTuple):
    """The rules for the ``subnets`` of one family. They skip the ``exposed`` subnets."""

    bridge: str
    subnets: list[Network]
    exposed: list[Network]

    def forward(self, closed: Collection[str]) -> _Rules:
        """Yield the rules that admit only replies and published ports from other interfaces.

        Also drop packets from the subnets to the bridges in ``closed``, which belong to container
        runtimes, unless the packets go to a published port.
        """
        for each in self.subnets:
            inbound = [meta("iifname", self.bridge, "!="), *self._to(each)]
            yield f"replies to {each}", [*inbound, ESTABLISHED, ACCEPT]
            yield f"published ports of {each}", [*inbound, DNATED, ACCEPT]
            yield f"not exposed in {each}", [*inbound, DROP]
            leaving = [meta("oifname", self.bridge, "!="), *self._from(each)]
            yield f"no translation from {each}", [INVALID, *leaving, DROP]
            for bridge in sorted(closed):
                direct = [meta("oifname", bridge), *self._from(each), NOT_DNATED]
                yield f"from {each} to {bridge}", [*direct, DROP]

    def postrouting(self) -> _Rules:
        """Yield the rules that keep the subnets apart, and masquerade them."""
        routed = meta("iifname", self.bridge)  # At this hook, a bridged packet has no iifname.
        leaving = meta("oifname", self.bridge, "!=")
        for each in self.subnets:
            yield f"other subnets to {each}", [routed, *self._to(each), NOT_DNATED, DROP]
            yield f"outbound access of {each}", [leaving, *self._from(each), MASQUERADE]

    def masquerade_to(self, address: Address) -> Command:
        """Return the source NAT for a container that connects to another's published port.

        Plain masquerade could choose the host's address in an isolated network, and the reply to
        that address would be dropped. So use the host address to which the client connected.
        """
        if any(address in each for each in self.exposed) or not self.subnets:
            return MASQUERADE
        original_daddr = {"ct": {"key": f"{Family.of(address).nft} daddr", "dir": "original"}}
        return {"snat": {"addr": original_daddr, "flags": "fully-random"}}

    def _from(self, subnet: Network) -> list[Command]:
        others = (saddr(each, "!=") for each in self.exposed)
        return [meta("iifname", self.bridge), saddr(subnet), *others]

    def _to(self, subnet: Network) -> list[Command]:
        others = (daddr(each, "!=") for each in self.exposed)
        return [meta("oifname", self.bridge), daddr(subnet), *others]
