"""Polls a node for the connections that network policies deny, for ``weft policy watch``."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, Final

import msgspec

from weftnet.cli import client
from weftnet.cli.terminal import notify
from weftnet.policy.watch.records import ClusterDenials, Denial

_RETRY_S: Final = 1.0
#: Minimum interval between two messages about omitted denials.
_NOTE_S: Final = 10.0
#: The statuses during a restart. 403 is from the TCP address, if the Unix socket was just closed.
_RESTARTING: Final = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.FORBIDDEN)


class _Poller:
    """Polls one endpoint. After the first response, it keeps retrying while the node restarts."""

    def __init__(self, http_addr: str, path: str) -> None:
        self._http_addr = http_addr
        self._path = path
        self._connected = False

    def after(self, cursor: str) -> Any:
        while True:
            try:
                found = client.call_json(
                    self._http_addr, "GET", self._path, query=[("after", cursor)], timeout_s=None
                )
            except (client.NodeUnreachableError, client.ApiError) as err:
                is_down = not isinstance(err, client.ApiError) or err.status in _RESTARTING
                if not (is_down and self._connected):
                    raise
                time.sleep(_RETRY_S)
            else:
                self._connected = True
                return found


def of_node(http_addr: str) -> Iterator[Denial]:
    """Yield this node's denials. Raises the same errors as :func:`weftnet.cli.client.call`."""
    poller, number = _Poller(http_addr, "/policy/denied"), 0
    while True:
        for denial in msgspec.convert(poller.after(str(number)), list[Denial]):
            number = denial.number
            yield denial


def of_cluster(http_addr: str) -> Iterator[Denial]:
    """Yield the denials of all nodes, and report on standard error if some are missing."""
    poller = _Poller(http_addr, "/policy/denied/cluster")
    cursor, omitted, noted_at = "", 0, -math.inf
    before = ClusterDenials([], "", 0, 0, {})
    while True:
        found = msgspec.convert(poller.after(cursor), ClusterDenials)
        cursor, omitted = found.cursor, omitted + found.omitted
        for text in found.changes(before):
            notify(text)
        before = found
        yield from found.denials
        if omitted and time.monotonic() - noted_at > _NOTE_S:
            notify(f"too many denials: {omitted} omitted, of the namespaces that cause the most")
            omitted, noted_at = 0, time.monotonic()
