"""Resolution of the peers that the user gives by address or by name.

A name that does not exist is an error at once. While the host boots, the resolver may not respond
yet: such a peer is kept without an address, and its name is looked up again
(:mod:`weftnet.mesh.core`).
"""

from __future__ import annotations

import ipaddress
import logging
import socket
from collections.abc import Iterable
from typing import Final

import anyio

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.mesh.dialer import DirectPeer, parse_peer_text

LOOK_UP_TIMEOUT_S: Final = 5.0

log = logging.getLogger(__name__)


class TemporaryLookupError(ConfigError):
    """A temporary failure of name resolution; a later lookup may succeed."""


async def resolve(text: str) -> DirectPeer:
    """Resolve the user's ``host[:port]`` to IPv4 addresses, since sleeve runs over IPv4 only.

    Raises:
        TemporaryLookupError: the resolver does not respond.
        ConfigError: the text is malformed, or the name has no IPv4 address.
    """
    host, port = parse_peer_text(text)
    if ":" in host:
        if _is_ipv6(host):
            raise ConfigError(f'peer "{text}": peers are reached by IPv4; give such an address')
        raise ConfigError(f"address {host}:{port or 0}: too many colons in address")
    if (ip := _address(text, host)) is not None:
        return DirectPeer(text, ip, port)
    unknown = f'peer "{text}": "{host}" has no IPv4 address; check the name, or give an address'
    try:
        with anyio.fail_after(LOOK_UP_TIMEOUT_S):
            found = await anyio.getaddrinfo(
                host, None, family=socket.AF_INET, type=socket.SOCK_STREAM
            )
    except TimeoutError as err:
        raise TemporaryLookupError(unknown) from err
    except (OSError, UnicodeError) as err:
        later = isinstance(err, socket.gaierror) and err.errno == socket.EAI_AGAIN
        raise (TemporaryLookupError if later else ConfigError)(unknown) from err
    first, *more = dict.fromkeys(str(each[4][0]) for each in found)
    return DirectPeer(text, first, port, tuple(more), named=True)


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True


def _address(text: str, host: str) -> str | None:
    """Return ``host`` if it is an address; None for a name.

    Raises:
        ConfigError: no peer can have this address, or it has fewer than four numbers, which the
            resolver would silently complete.
    """
    try:
        ip = ipaddress.IPv4Address(host)
    except ValueError:
        try:
            socket.inet_aton(host)
        except (OSError, UnicodeError):
            return None
        raise ConfigError(
            f'peer "{text}": "{host}" is not a complete IPv4 address; write it as 192.0.2.1'
        ) from None
    if ip.is_unspecified or ip.is_multicast or ip.is_reserved:
        raise ConfigError(f'peer "{text}": {ip} is not a unicast address; check it')
    return str(ip)


async def resolve_all(
    texts: Iterable[str], later: type[ConfigError] | None = None
) -> tuple[list[DirectPeer], list[str]]:
    """Resolve all texts at once; return the peers found and an error text for each other one.

    Peers that fail with an error of the type ``later`` count as found, without an address.
    """
    texts = list(dict.fromkeys(texts))
    results: dict[str, DirectPeer | ConfigError] = {}

    async def look_up(text: str) -> None:
        try:
            results[text] = await resolve(text)
        except ConfigError as err:
            results[text] = err

    async with anyio.create_task_group() as tasks:
        for text in texts:
            tasks.start_soon(look_up, text)
    found: list[DirectPeer] = []
    errors: list[str] = []
    for text in texts:
        result = results[text]
        if isinstance(result, DirectPeer):
            found.append(result)
        elif later is not None and isinstance(result, later):
            found.append(DirectPeer(text, "", named=True))
            log.warning(
                "peer's name cannot be resolved yet; retrying", extra=kv(reason=str(result))
            )
        else:
            errors.append(str(result))
    return found, errors
