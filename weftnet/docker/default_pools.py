"""A model of how Docker chooses a subnet for a network that has no ``--subnet``.

Docker tells neither a driver nor an API client whether it has chosen a subnet itself, so the driver
has to infer that. Docker's own IPAM chooses only from its default address pools. From version 27
on, it always chooses the first free subnet.

Ref: moby, daemon/libnetwork/ipams/defaultipam and netutils.InferReservedNetworks.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv6Network, ip_network
from itertools import filterfalse
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, Network
from weftnet.base.resolv_conf import parse_resolver
from weftnet.base.threads import run_in_thread
from weftnet.docker.engine import DefaultPool, Engine, Info, api_deadline
from weftnet.host.files import HostFiles
from weftnet.host.overlap import is_part_of_default_route
from weftnet.linux.routes import list_routes
from weftnet.linux.rtnetlink import RouteSocket

#: The defaults of ``default-address-pools``, which the API does not list.
_BUILT_IN: Final = (
    *(DefaultPool(f"172.{octet}.0.0/16", 16) for octet in range(17, 32)),
    DefaultPool("192.168.0.0/16", 20),
)
#: The version in which Docker's choice of subnets was rewritten.
_REWRITTEN_IN: Final = 27
_RESOLVERS: Final = ("/etc/resolv.conf", "/run/systemd/resolve/resolv.conf")
_FILE_LEN_MAX: Final = 64 * 1024
_RECENT_MAX: Final = 64


class DefaultPools:
    """The default address pools of a Docker daemon.

    ``reserved`` is a blocking function that lists the subnets that Docker avoids on its host.
    """

    def __init__(self, engine: Engine, reserved: Callable[[], Iterable[Network]]) -> None:
        self._engine = engine
        self._reserved = reserved
        #: The subnets that Docker chose most recently. They still count as taken. The node replaces
        #: each such network, which frees its subnet, but Docker may have chosen the next subnet
        #: while the earlier network still existed.
        self._recent: deque[Network] = deque(maxlen=_RECENT_MAX)

    async def chosen(self, subnets: Iterable[Network]) -> set[Network]:
        """Return the given subnets that Docker may have chosen itself. Raises WeftError."""
        info = await self._engine.info()
        pools = pools_of(info)
        found = {subnet for subnet in subnets if any(pool.has(subnet) for pool in pools)}
        if info.major >= _REWRITTEN_IN:
            taken = [
                *await self._engine.subnets(),
                *filterfalse(is_part_of_default_route, await run_in_thread(self._reserved)),
                *self._recent,
            ]
            found = {
                each for each in found if each.version == 6 or is_first_free(each, pools, taken)
            }
        self._recent.extend(each for each in found if each not in self._recent)
        return found

    async def may_reject(self, pool: Network) -> bool:
        """Return whether Docker may reject a pool that overlaps a route or resolver of the host.

        Docker would then ask the driver for another pool, in an endless loop.
        """
        if not any(map(pool.overlaps, await run_in_thread(self._reserved))):
            return False
        with api_deadline():
            return (await self._engine.info()).major < _REWRITTEN_IN

    async def free_beside_vpn(self) -> Network | None:
        """Return a subnet for a new network if a VPN's routes cover all default pools; else None.

        The result is the first subnet that is free apart from wide routes such as 128.0.0.0/1.
        """
        reserved = await run_in_thread(lambda: [*self._reserved()])
        wide = [*filter(is_part_of_default_route, reserved)]
        pools = pools_of(await self._engine.info())
        if not all(any(map(base.overlaps, wide)) for base, _ in _ipv4_bases(pools)):
            return None
        return _first_free(pools, {*await self._engine.subnets(), *reserved}.difference(wide))


def pools_of(info: Info) -> list[DefaultPool]:
    """List a daemon's default pools.

    A daemon that has no IPv6 pool derives a unique local prefix from its ID.
    """
    pools = list(info.default_address_pools or _BUILT_IN)
    if not any(":" in each.base for each in pools):
        global_id = hashlib.sha256(info.id.encode()).digest()[3:8]
        pools.append(DefaultPool(str(IPv6Network((b"\xfd" + global_id + bytes(10), 48))), 64))
    return pools


def is_first_free(
    subnet: Network, pools: Iterable[DefaultPool], taken: Collection[Network]
) -> bool:
    """Return whether all subnets of the pools that come before an IPv4 subnet are taken."""
    others = [each for each in taken if each.version == 4]
    for base, size in _ipv4_bases(pools):
        for candidate in base.subnets(new_prefix=size):
            if int(candidate[0]) >= int(subnet[0]):
                break
            if not any(map(candidate.overlaps, others)):
                return False
    return True


def _first_free(pools: Iterable[DefaultPool], taken: Collection[Network]) -> Network | None:
    """Return the first IPv4 subnet of the pools that is not taken."""
    subnets = (each for base, size in _ipv4_bases(pools) for each in base.subnets(new_prefix=size))
    return next((each for each in subnets if not any(map(each.overlaps, taken))), None)


def _ipv4_bases(pools: Iterable[DefaultPool]) -> Iterator[tuple[Network, int]]:
    """Yield each IPv4 pool with the prefix length of its subnets."""
    for pool in pools:
        if (base := ip_network(pool.base, strict=False)).version == 4:
            yield base, max(pool.size, base.prefixlen)


def reserved_subnets(files: HostFiles) -> list[Network]:
    """List the destinations of the host's IPv4 routes, and the addresses of its resolvers.

    The call blocks, and may raise NetlinkError.
    """
    with RouteSocket() as host:
        routes = list_routes(host, Family.IPV4)
    found = [each.destination for each in routes if each.destination.prefixlen]
    for path in _RESOLVERS:
        with suppress(OSError, ConfigError, ValueError):
            content = files.read(path, _FILE_LEN_MAX) or b""
            found += map(ip_network, parse_resolver(content).get("nameservers", ()))
    return found
