"""An in-memory stand-in for ``IpamService`` that allocates like a node without peers.

A test that needs further behaviour, such as a fault, derives a class from it.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from types import SimpleNamespace

import anyio

from weftnet.base.address_plan import IPV4_ONLY
from weftnet.base.errors import (
    ClaimConflictError,
    NotHeldError,
    PoolExhaustedError,
)
from weftnet.base.signals import Signal


class FakeAddresses:
    """The interface of :class:`weftnet.ipam.service.IpamService`, on a dictionary.

    ``held`` maps each owner to its addresses. Tests may read and change it. Unlike the real
    service, this class also allocates in subnets outside of ``universe``.
    """

    def __init__(self, universe: str = "10.32.0.0/12", default: str | None = None) -> None:
        self.plan = IPV4_ONLY
        self.universe = IPv4Network(universe)
        self.default_subnet = IPv4Network(default or universe)
        self.held: dict[str, list[IPv4Interface]] = {}
        self.duplicates = SimpleNamespace(changed=Signal(), lost={})

    def set_networks(self, networks: object) -> None:
        """Ignore named networks."""

    async def take_share(self, *subnets: object) -> None:
        """Do nothing: there is no peer."""

    def waiting(self) -> tuple[()]:
        """Report that no request is waiting."""
        return ()

    def check_subnet(self, ident: str, subnet: IPv4Network) -> None:
        """Accept every subnet."""

    def owned(self) -> list[tuple[str, list[IPv4Interface]]]:
        return [*self.held.items()]

    async def allocate(
        self,
        ident: str,
        subnet: IPv4Network | None = None,
        *,
        is_container: bool = False,
        name: str = "",
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        where = subnet or self.default_subnet
        if found := await self.lookup(ident, where):
            return found[0]
        used = {each.ip for several in self.held.values() for each in several}
        address = next((each for each in where.hosts() if each not in used), None)
        if address is None:
            raise PoolExhaustedError(f"no free address in {where}")
        cidr = IPv4Interface((address, where.prefixlen))
        self.held.setdefault(ident, []).append(cidr)
        return cidr

    async def claim(
        self,
        ident: str,
        cidr: IPv4Interface,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        for other, several in self.held.items():
            if other != ident and any(each.ip == cidr.ip for each in several):
                raise ClaimConflictError(f"address {cidr.ip} is already owned by {other}")
        if cidr not in self.held.setdefault(ident, []):
            self.held[ident].append(cidr)

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        where = subnet or self.default_subnet
        return [each for each in self.held.get(ident, []) if each.ip in where]

    def remember(self, ident: str, name: str) -> None:
        """Do nothing: the lowest free address is always the next."""

    def former_names(self, subnet: IPv4Network) -> set[str]:
        return set()

    def ring_address(self, address: IPv4Address) -> int:
        return int(address)

    def holder(self, ring_address: int) -> str | None:
        address = IPv4Address(ring_address)
        found = (ident for ident, held in self.held.items() if address in {a.ip for a in held})
        return next(found, None)

    async def next_contested(self) -> None:
        await anyio.sleep_forever()

    def is_taken(self, ident: str, address: object) -> bool:
        return False

    def refused(self, ident: str) -> list[IPv4Interface]:
        return []

    def owns(self, ring_address: int) -> bool:
        """Own nothing, so that no hidden address is retained."""
        return False

    async def free(self, ident: str, address: IPv4Address) -> None:
        for each in self.held.get(ident, []):
            if each.ip == address:
                self.held[ident].remove(each)
                return
        raise NotHeldError(f"{address} is not recorded under {ident}")

    async def delete(self, ident: str) -> None:
        if not self.held.pop(ident, None):
            raise NotHeldError(f"no addresses for {ident}")
