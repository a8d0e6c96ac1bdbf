"""This module decides who may query the node's DNS server, and limits each client's sockets."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from ipaddress import IPv6Address, IPv6Network, ip_address
from typing import Final

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family
from weftnet.base.quota import Quota
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux.links import find_link_of
from weftnet.linux.open_files import Budget
from weftnet.linux.routes import route
from weftnet.linux.rtnetlink import RouteSocket

_CACHE_MAX: Final = 16384
#: Seconds for which ``weft status`` warns about a client that was refused or reached its quota.
SHOWN_S: Final = 600.0
#: Addresses reserved for documentation (RFC 5737, RFC 3849). Only a default route matches them, so
#: a route lookup for them finds the default route.
OUTSIDE: Final = ("203.0.113.254", "2001:db8:ffff:ffff::fffe")


class Clients:
    """The admission of DNS clients. ``files_max`` is the process's limit of open files.

    If ``bridge``, the name of the node's own bridge, is given, only the host and its containers may
    query. Otherwise any address may.
    """

    def __init__(
        self, files_max: int, bridge: str | None = None, plan: AddressPlan = IPV4_ONLY
    ) -> None:
        self._plan = plan
        self._bridge = bridge
        self._sockets = Quota(Budget.of(files_max).dns)
        self._allowed: set[str] = set()
        self._refused = self._limited = ("", -math.inf)

    def allows(self, client: str) -> bool:
        """Return whether an address may query.

        Listening on a bridge's address is no protection by itself, because Linux accepts packets
        for that address on any interface.
        """
        if client in self._allowed or self._bridge is None:
            return True
        if not _is_inside(client, self._bridge):
            self._refused = client, time.monotonic()
            return False
        if len(self._allowed) >= _CACHE_MAX:
            self._allowed.clear()
        self._allowed.add(client)
        return True

    def links_changed(self) -> None:
        """Forget which clients were allowed, because the host's interfaces have changed."""
        self._allowed.clear()

    def take(self, client: str, sockets: int = 1) -> bool:
        """Reserve sockets for a client; return False if it has reached its quota."""
        if self._sockets.take(self._share_of(client), sockets):
            return True
        self._limited = client, time.monotonic()
        return False

    def release(self, client: str, sockets: int = 1) -> None:
        """Release sockets that :meth:`take` has reserved."""
        self._sockets.release(self._share_of(client), sockets)

    def _share_of(self, client: str) -> str:
        """Return the key of the quota against which a client's sockets are counted.

        A container has one quota for its IPv4 and its IPv6 address. Another machine has one quota
        for its whole /64, because it can use any address in it.
        """
        if Family.of(client) is Family.IPV4:
            return client
        address = IPv6Address(client)
        if (ring_address := self._plan.ring_address(address)) is not None:
            return str(ring_address)
        return client if self._bridge else str(IPv6Network((int(address), 64), strict=False))

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings about the last client that was limited, and the last that was refused."""
        since = time.monotonic() - SHOWN_S
        client, at = self._limited
        if at > since:
            yield NodeWarning(
                WarningCode.DNS_CLIENT_LIMITED,
                f"{client} had too many DNS queries waiting, so further ones failed",
                "see which names it queries, and whether the host's resolvers respond",
                client,
            )
        client, at = self._refused
        if at > since:
            yield NodeWarning(
                WarningCode.DNS_CLIENT_REFUSED,
                f"DNS queries of {client} are refused: it is neither this host nor a container",
                "to serve other machines, name an address with --dns-listen-address",
                client,
            )


def _is_inside(client: str, own_bridge: str) -> bool:
    """Return whether a response would stay on this host, or leave by a bridge for containers.

    The check uses the route of the response, not the interface of the query, so a forged source
    address gains nothing. If the host's default route leads through a bridge, that bridge is the
    host's uplink, and does not count as a bridge for containers. An IPv6 link-local address is
    refused, because it could be on any link.
    """
    if Family.of(client) is Family.IPV6 and ip_address(client).is_link_local:
        return False
    try:
        path = route(client)
        if path.local:
            return True
        with RouteSocket() as host:
            link = find_link_of(host, path.interface)
    except NetlinkError:
        return False
    if link is None or link.kind != "bridge":
        return False
    return link.name == own_bridge or link.index not in map(interface_to, OUTSIDE)


def interface_to(address: str) -> int:
    """Return the index of the interface that leads to an address, 0 without a route."""
    try:
        return route(address).interface
    except NetlinkError:
        return 0
