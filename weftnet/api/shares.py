"""Limits on the HTTP connections that each client may hold, called the client's *share*.

A client is a user on a Unix socket, and a source address over TCP. The API reserves connections to
its Unix socket for root, so that root can operate the node however many connections others hold.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Iterator
from typing import Final

from weftnet.base.log import kv
from weftnet.base.quota import Quota
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux import open_files

log = logging.getLogger(__name__)

#: Time for which the status warns of a client after its last refused connection.
SHOWN_S: Final = 600.0
#: Maximum number of refused connections that stay open so that their clients can read the response.
_LINGERING_MAX: Final = 8
#: Maximum time for which a refused connection stays open.
_LINGER_S: Final = 1.0
_ROOT: Final = "root"
_REFUSAL: Final = b"too many connections of this client are open; close some, and try again\n"
_RESPONSE: Final = (
    b"HTTP/1.1 429 Too Many Requests\r\ncontent-type: text/plain; charset=utf-8\r\n"
    b"content-length: %d\r\nconnection: close\r\n\r\n%b" % (len(_REFUSAL), _REFUSAL)
)


class Shares:
    """The connection limits of one server, which ``what`` names in messages.

    All clients share ``total`` connections. ``for_root`` further connections are reserved for root.
    """

    def __init__(self, what: str, total: int, for_root: int = 0) -> None:
        self._what = what
        self._quota = Quota(total)
        self._for_root = for_root
        self._of_root = 0
        self._limited = ("", -math.inf)
        self._lingering: set[asyncio.BaseTransport] = set()

    def client(self, user: int | None, address: str) -> str:
        """Return the name of a client.

        All of 127.0.0.0/8 is one client, because every local program can send from any of it.
        """
        if user is not None:
            return _ROOT if user in (0, os.geteuid()) else f"user {user}"
        return "localhost" if address.startswith("127.") else address or "an unknown client"

    def take(self, client: str) -> bool:
        """Count a new connection; return False if the client has used up its share."""
        if client == _ROOT and self._of_root < self._for_root:
            self._of_root += 1
            return True
        if not self._has_own_part(client) and self._quota.take(client):
            return True
        now = time.monotonic()
        if now > self._limited[1] + SHOWN_S:
            log.warning("too many HTTP connections", extra=kv(client=client, to=self._what))
        self._limited = client, now
        return False

    def release(self, client: str) -> None:
        """Forget a connection that :meth:`take` has counted."""
        if self._has_own_part(client):
            self._of_root -= 1
        else:
            self._quota.release(client)

    def refuse(self, transport: asyncio.Transport) -> None:
        """Take over a connection, respond with status 429, and close it."""
        transport.set_protocol(_Refused(transport, self._lingering))
        transport.write(_RESPONSE)
        if len(self._lingering) > _LINGERING_MAX:
            transport.close()

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning that names the client that was refused last, if that was recent."""
        client, at = self._limited
        if at > time.monotonic() - SHOWN_S:
            yield NodeWarning(
                WarningCode.HTTP_CLIENT_LIMITED,
                f"{client} had too many connections to {self._what}, so further ones were refused",
                "find the program with 'ss -xtp', and have it close its connections",
                client,
            )

    def _has_own_part(self, client: str) -> bool:
        return client == _ROOT and self._for_root > 0


def api_shares() -> Shares:
    """Return the connection limits for the API."""
    budget = open_files.budget()
    return Shares("the HTTP API", budget.api_others, budget.api_root)


def monitoring_shares() -> Shares:
    """Return the connection limits that ``--status-addr`` and ``--metrics-addr`` share."""
    return Shares("the status and metrics ports", open_files.budget().monitoring)


class _Refused(asyncio.Protocol):
    """A refused connection that stays open briefly and discards the request.

    Closing it at once with unread data would send a reset, and the client could miss the response.
    """

    def __init__(self, transport: asyncio.Transport, lingering: set[asyncio.BaseTransport]) -> None:
        self._transport = transport
        self._lingering = lingering
        self._timer = asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)
        lingering.add(transport)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._timer.cancel()
        self._lingering.discard(self._transport)
