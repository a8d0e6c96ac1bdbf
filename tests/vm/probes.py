"""Helpers that test connections with sockets, because starting a program is slow in the VM."""

from __future__ import annotations

import socket
from typing import Final

from weftnet.base.ip import Family
from weftnet.lab.container import Container
from weftnet.lab.node import Node

PORT: Final = 9000
#: Long enough for a retransmitted SYN.
_CONNECT_S: Final = 1.5


def address_of(pod: Container, family: Family) -> str:
    """Return a pod's address in a family."""
    return pod.ipv4 if family is Family.IPV4 else pod.ipv6


def source_seen(client: Node, server: Node, address: str, port: int = PORT) -> str | None:
    """Connect to an address that leads to PORT of ``server``; return the source that it sees.

    None means that the packets were dropped.
    """
    family = Family.of(address).af
    with (
        server.call(lambda: socket.create_server(("", PORT), family=family)) as listener,
        client.call(lambda: socket.socket(family)) as end,
    ):
        end.settimeout(_CONNECT_S)
        listener.settimeout(_CONNECT_S)
        try:
            end.connect((address, port))
        except TimeoutError:
            return None
        accepted, source = listener.accept()
        accepted.close()
        return source[0]


def expect(found: object, wanted: object) -> None:
    """Assert equality with both values in the message; pytest does not run in the guest."""
    assert found == wanted, f"{found!r} instead of {wanted!r}"
