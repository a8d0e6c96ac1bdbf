"""The demo of DNS: a container queries its own node for another container, and pings the result.

The query does not use the C library's resolver, which would read this machine's configuration.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from functools import partial

import anyio
import dns.exception
import dns.message
import dns.query
from anyio import to_thread

from weftnet.base.errors import WeftError
from weftnet.base.ip import Family
from weftnet.lab.container import Container

#: A new record takes a moment to reach all nodes.
_GOSSIP_TIMEOUT_S = 20.0
_QUERY_TIMEOUT_S = 1.0


def dns_name(container: Container) -> str:
    """Return the name that ``weft attach`` has registered for a container."""
    return f"{container.name}.weave.local"


async def ping_by_name(
    one: Container, other: Container, server: str, timeout_s: float = _GOSSIP_TIMEOUT_S
) -> None:
    """Resolve the name of ``other`` from inside ``one`` at ``server``, and ping the address.

    Raises:
        WeftError: the name does not resolve to the container's address, or no ping gets a reply.
    """
    name = dns_name(other)
    deadline = anyio.current_time() + timeout_s
    while not (found := await _resolve(one, name, server)):
        if anyio.current_time() >= deadline:
            break
        await anyio.sleep(0.1)
    if found != [other.address]:
        raise WeftError(f"{name} resolves to {', '.join(found) or 'nothing'}, not {other.address}")
    if not (await one.ping(found[0])).ok:
        raise WeftError(f"no ping to {name} got a reply")


async def _resolve(client: Container, name: str, server: str) -> list[str]:
    is_ipv6 = Family.of(server) is Family.IPV6
    family, kind = (socket.AF_INET6, "AAAA") if is_ipv6 else (socket.AF_INET, "A")
    query = dns.message.make_query(name, kind)
    sock = client.call(partial(socket.socket, family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
    with sock, suppress(dns.exception.DNSException, OSError):
        exchange = partial(dns.query.udp, query, server, _QUERY_TIMEOUT_S, sock=sock)
        response = await to_thread.run_sync(exchange)
        return [record.to_text() for records in response.answer for record in records]
    return []
