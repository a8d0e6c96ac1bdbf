"""Each client's share of the HTTP connections.

A client is a user of this host, or else a source address. On the API, root has connections of its
own, so the node can be operated however many the others hold.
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

#: Time for which a client that was refused is named in the status.
SHOWN_S: Final = 600.0
#: Refused connections that stay open until the client has read the response, and for how long.
_LINGERING_MAX: Final = 8
_LINGER_S: Final = 1.0
_ROOT: Final = "root"
_REFUSAL: Final = b"too many connections of this client are open; close some, and try again\n"
_RESPONSE: Final = (
    b"HTTP/1.1 429 Too Many Requests\r\ncontent-type: text/plain; charset=utf-8\r\n"
    b"content-length: %d\r\nconnection: close\r\n\r\n%b" % (len(_REFUSAL), _REFUSAL)
)


class Shares:
    """``total`` connections to ``what`` for all clients, and ``for_root`` more for root alone."""

    def __init__(self, what: str, total: int, for_root: int = 0) -> None:
        self._what = what
        self._quota = Quota(total)
        self._for_root = for_root
        self._of_root = 0
        self._limited = ("", -math.inf)
        self._lingering: set[asyncio.BaseTransport] = set()

    def client(self, user: int | None, address: str) -> str:
        """Return the name of a client. A user counts once, whatever its source addresses."""
        if user in (0, os.geteuid()):
            return _ROOT if self._for_root else address or _ROOT
        return (address or "an unknown client") if user is None else f"user {user}"

    def take(self, client: str) -> bool:
        """Count a connection; return False if the client has its share already."""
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
        """Name the last client that was limited."""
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
    """Make the shares of the API."""
    budget = open_files.budget()
    return Shares("the HTTP API", budget.api_others, budget.api_root)


def monitoring_shares() -> Shares:
    """Make the shares that ``--status-addr`` and ``--metrics-addr`` have together."""
    return Shares("the status and metrics ports", open_files.budget().monitoring)


class _Refused(asyncio.Protocol):
    """A connection whose request is discarded. Closed at once, it would be reset instead."""

    def __init__(self, transport: asyncio.Transport, lingering: set[asyncio.BaseTransport]) -> None:
        self._transport = transport
        self._lingering = lingering
        self._timer = asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)
        lingering.add(transport)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._timer.cancel()
        self._lingering.discard(self._transport)
