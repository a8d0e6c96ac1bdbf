"""The resolution of the peers that the user gives by address or by host name.

A name that does not exist is an error at once. But while the host boots, the resolver may not
respond yet. A peer whose lookup gets no response is kept without an address, and
:mod:`weftnet.mesh.outgoing` requests the lookup again later.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.errors import ConfigError
from weftnet.base.ip import OR, Family
from weftnet.base.log import kv
from weftnet.mesh.dialer import ConfiguredPeer, parse_peer_text

LOOK_UP_TIMEOUT_S: Final = 5.0
#: Time to wait for a name's IPv6 addresses after its IPv4 addresses have arrived.
AAAA_WAIT_S: Final = 0.3

log = logging.getLogger(__name__)


class UnresolvedError(ConfigError):
    """A name without an address."""


class TemporaryLookupError(UnresolvedError):
    """A temporary failure of name resolution; a later lookup may succeed."""


async def resolve(text: str) -> ConfiguredPeer:
    """Resolve the user's ``host[:port]`` to a peer whose IPv4 addresses come first.

    The text may also list the IP addresses of one host, such as a Kubernetes Node.

    Raises:
        TemporaryLookupError: the resolver does not respond.
        ConfigError: the text is malformed, or the name has no address.
    """
    if OR in text:
        with suppress(ValueError):
            first, *more = (str(ipaddress.ip_address(each)) for each in text.split(OR))
            return ConfiguredPeer(text, first, more=tuple(more))
    host, port = parse_peer_text(text)
    if (ip := literal_address(text, host, port)) is not None:
        return ConfiguredPeer(text, ip, port)
    results = await _look_up(host)
    found = [ip for family in Family for ip in results.get(family, ())]
    if not found:
        kind = UnresolvedError if len(results) == len(Family) else TemporaryLookupError
        raise kind(f'peer "{text}": "{host}" has no address; check the name, or give an address')
    first, *more = dict.fromkeys(found)
    return ConfiguredPeer(text, first, port, tuple(more), named=True)


async def _look_up(host: str) -> dict[Family, list[str]]:
    """Return the addresses of a name, for each family for which the resolver has responded.

    Each family has its own query, since some resolvers never respond to AAAA queries.
    """
    results: dict[Family, list[str]] = {}

    async def query(family: Family, scope: anyio.CancelScope) -> None:
        try:
            found = await anyio.getaddrinfo(host, None, family=family.af, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as err:
            if not (isinstance(err, socket.gaierror) and err.errno == socket.EAI_AGAIN):
                results[family] = []
            return
        ips = (ipaddress.ip_address(each[4][0]) for each in found)
        results[family] = [str(ip) for ip in ips if ip.version == 4 or not ip.is_link_local]
        if results[family] and family is Family.IPV4:
            scope.deadline = min(scope.deadline, anyio.current_time() + AAAA_WAIT_S)

    with anyio.move_on_after(LOOK_UP_TIMEOUT_S) as scope:
        async with anyio.create_task_group() as tasks:
            for family in Family:
                tasks.start_soon(query, family, scope)
    return results


def literal_address(text: str, host: str, port: int | None) -> str | None:
    """Return ``host`` in its usual spelling if it is an address; None for a name.

    Raises:
        ConfigError: no peer can have this address; or it is an IPv4 address with fewer than four
            numbers, which the resolver would silently complete.
    """
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if ":" in host:
            raise ConfigError(f"address {host}:{port or 0}: too many colons in address") from None
        try:
            socket.inet_aton(host)
        except OSError, UnicodeError:
            return None
        raise ConfigError(
            f'peer "{text}": "{host}" is not a complete IPv4 address; write it as 192.0.2.1'
        ) from None
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.is_link_local or ip.scope_id:
            raise ConfigError(
                f'peer "{text}": a link-local address cannot be used; give a global or a unique '
                "local one, without a zone"
            )
        ip = ip.ipv4_mapped or ip
    if ip.is_unspecified or ip.is_multicast or (ip.version == 4 and ip.is_reserved):
        raise ConfigError(f'peer "{text}": {ip} is not a unicast address; check it')
    return str(ip)


async def resolve_all(
    texts: Iterable[str], later: type[ConfigError] | None = None
) -> tuple[list[ConfiguredPeer], list[str]]:
    """Resolve all texts in parallel; return the peers found, and an error text for each failure.

    Peers that fail with an error of the type ``later`` count as found, without an address.
    """
    texts = list(dict.fromkeys(texts))
    results: dict[str, ConfiguredPeer | ConfigError] = {}

    async def look_up(text: str) -> None:
        try:
            results[text] = await resolve(text)
        except ConfigError as err:
            results[text] = err

    async with anyio.create_task_group() as tasks:
        for text in texts:
            tasks.start_soon(look_up, text)
    found: list[ConfiguredPeer] = []
    errors: list[str] = []
    for text in texts:
        result = results[text]
        if isinstance(result, ConfiguredPeer):
            found.append(result)
        elif later is not None and isinstance(result, later):
            found.append(ConfiguredPeer(text, "", named=True))
            log.warning(
                "peer's name cannot be resolved yet; retrying", extra=kv(reason=str(result))
            )
        else:
            errors.append(str(result))
    return found, errors
