"""The rules of a host that routes for containers of open networks, unexposed. Without I/O.

Source of truth: docs/protocol/docker.md#ipv6-on-open-networks.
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
    """The rules for the ``subnets`` of one family; the ``exposed`` subnets keep their own."""

    bridge: str
    subnets: list[Network]
    exposed: list[Network]

    def forward(self, closed: Collection[str]) -> _Rules:
        """Yield the rules that admit only replies and published ports from other interfaces.

        The same holds in the other direction for the ``closed`` bridges of container runtimes.
        """
        for each in self.subnets:
            inbound = [meta("iifname", self.bridge, "!="), *self._to(each)]
            yield f"replies to {each}", [*inbound, ESTABLISHED, ACCEPT]
            yield f"published ports of {each}", [*inbound, DNATED, ACCEPT]
            yield f"not exposed in {each}", [*inbound, DROP]
            for bridge in sorted(closed):
                direct = [meta("oifname", bridge), *self._from(each), NOT_DNATED]
                yield f"from {each} to {bridge}", [*direct, DROP]

    def postrouting(self) -> _Rules:
        """Yield the rules that keep the subnets apart, and masquerade them."""
        routed = meta("iifname", self.bridge)  # a bridged packet has no such interface here
        leaving = meta("oifname", self.bridge, "!=")
        for each in self.subnets:
            yield f"other subnets to {each}", [routed, *self._to(each), NOT_DNATED, DROP]
            yield f"outbound access of {each}", [leaving, *self._from(each), MASQUERADE]

    def masquerade_to(self, address: Address) -> Command:
        """Return the source NAT for a neighbour that uses a container's published port.

        Masquerade would take the host's address in an isolated network, which gets no reply.
        """
        if any(address in each for each in self.exposed) or not self.subnets:
            return MASQUERADE
        asked = {"ct": {"key": f"{Family.of(address).nft} daddr", "dir": "original"}}
        return {"snat": {"addr": asked, "flags": "fully-random"}}

    def _from(self, subnet: Network) -> list[Command]:
        others = (saddr(each, "!=") for each in self.exposed)
        return [meta("iifname", self.bridge), saddr(subnet), *others]

    def _to(self, subnet: Network) -> list[Command]:
        others = (daddr(each, "!=") for each in self.exposed)
        return [meta("oifname", self.bridge), daddr(subnet), *others]
