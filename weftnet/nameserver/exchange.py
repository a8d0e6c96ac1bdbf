"""This state machine decides which resolver gets a forwarded DNS query, and when. Sans-IO.

The query goes to the first server, after a delay also to the next one, and so on. Then all servers
are tried again. The first valid response wins. If a server returns an error or is unreachable, the
next server is queried at once. If no server has a better response, the client gets the first error
response, or else SERVFAIL. The exchange has a timeout, so that the client gets this response before
it gives up.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import dns.rcode

from weftnet.nameserver.responder import HEADER_LEN, error_response

#: Delay before the next server is queried, in the first round through the servers.
NEXT_S: Final = 0.5
#: The same delay, after every server has been queried once.
AGAIN_S: Final = 1.0
#: Pause before a second attempt if no server can be reached, as while a resolver restarts.
PAUSE_S: Final = 0.25
_ERROR_CODES: Final = (dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED)


class UpstreamExchange:
    """One query to ``servers``, which ends with :attr:`response` within ``timeout_s``.

    The caller sends the query to each server that :meth:`next_server` returns. It then waits for a
    response or until :attr:`due`, and calls :meth:`next_server` again.
    """

    def __init__(self, query: bytes, servers: Sequence[str], now: float, timeout_s: float) -> None:
        #: The response for the client, with the query's id; None while the exchange is in progress.
        self.response: bytes | None = None
        #: The servers that were queried and have not responded.
        self.silent: set[str] = set()
        self._query = query
        self.question = question_of(query)
        self.servers = servers
        #: The time at which the exchange ends, whatever happens.
        self.end = now + timeout_s
        self._due = now
        self._turn = 0
        self._failed: set[str] = set()
        self._first_error: bytes | None = None
        self._retried = False
        if not servers:
            self._give_up()

    @property
    def due(self) -> float:
        """The time of the next call of :meth:`next_server`."""
        return min(self._due, self.end)

    def next_server(self, now: float) -> str | None:
        """Return the server to query now, None if it is too early or the exchange is over."""
        if self.response is None and now >= self.end:
            self._give_up()
        if self.response is not None or now < self._due:
            return None
        server = self.servers[self._turn % len(self.servers)]
        self._turn += 1
        self._due = now + (NEXT_S if self._turn < len(self.servers) else AGAIN_S)
        self.silent.add(server)
        return server

    def handle_response(self, server: str, response: bytes, now: float) -> None:
        """Process a datagram from a server. The datagram may be malformed or unrelated."""
        if self.response is not None or not self._matches(response):
            return
        self.silent.discard(server)
        whole = self._query[:2] + response[2:]
        if response[3] & 15 in _ERROR_CODES:
            self._first_error = self._first_error or whole
            self.failed(server, now)
        else:
            self.response = whole

    def failed(self, server: str, now: float) -> None:
        """Record that a server returned an error, or is unreachable."""
        if self.response is not None:
            return
        self._failed.add(server)
        if len(self._failed) < len(self.servers):
            self._due = now
        elif self._first_error is not None or self._retried:
            self._give_up()
        else:
            self._retried = True
            self._failed.clear()
            self._due = now + PAUSE_S

    def _give_up(self) -> None:
        self.response = self._first_error or error_response(self._query, dns.rcode.SERVFAIL)

    def _matches(self, response: bytes) -> bool:
        """Return whether a datagram is a response to this query, and not to an earlier one."""
        if len(response) < HEADER_LEN or not response[2] & 0x80:
            return False
        # A server may omit the question section from an error, and from a truncated response.
        may_omit = response[3] & 15 > 0 or response[2] & 0x02 > 0
        return question_of(response) == self.question or (response[4:6] == b"\0\0" and may_omit)


def question_of(message: bytes) -> bytes:
    """Return the first entry of the question section: lower-case name, type and class.

    The result is empty for a message without a question section.
    """
    if message[4:6] == b"\0\0":
        return b""
    end = HEADER_LEN
    while end < len(message) and 0 < message[end] < 64:
        end += 1 + message[end]
    return message[HEADER_LEN : end + 1].lower() + message[end + 1 : end + 5]
