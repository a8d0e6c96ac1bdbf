"""A DNS client that keeps querying one name, and counts the queries that are denied."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle

import dns.exception
import dns.message
import dns.query
import dns.rcode

from weftnet.linux.netns import Netns

ANSWERED, DROPPED = "answered", "dropped"
_INTERVAL_S = 0.01
_TIMEOUT_S = 0.2


def outcome(server: str, name: str, *, tcp: bool = False) -> str:
    """Query a name; return ANSWERED, DROPPED, or else how the query was denied."""
    query = dns.message.make_query(name, "A")
    try:
        if tcp:
            response = dns.query.tcp(query, server, _TIMEOUT_S)
        else:
            family = socket.AF_INET6 if ":" in server else socket.AF_INET
            with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
                sock.connect((server, 53))  # Only a connected socket reports ICMP errors.
                response = dns.query.udp(query, server, _TIMEOUT_S, sock=sock)
    except dns.exception.Timeout, EOFError, ConnectionResetError:  # A server has ended meanwhile.
        return DROPPED
    except OSError as err:
        return f"{err.strerror} ({'TCP' if tcp else 'UDP'})"
    return ANSWERED if response.answer else dns.rcode.to_text(response.rcode())


class Outcomes(Counter[str]):
    """The number of queries with each outcome."""

    def denied(self) -> dict[str, int]:
        """Return the counts of the queries that were neither answered nor dropped."""
        return {kind: count for kind, count in self.items() if kind not in (ANSWERED, DROPPED)}


@contextmanager
def probing(path: str, server: str, name: str) -> Iterator[Outcomes]:
    """Query a name from the namespace at ``path`` during the block, by UDP and TCP in turns."""
    outcomes, stop = Outcomes(), threading.Event()

    def repeat() -> None:
        transports = cycle((False, True))
        while not stop.wait(_INTERVAL_S):
            outcomes[outcome(server, name, tcp=next(transports))] += 1

    with Netns.open(path) as netns:
        thread = threading.Thread(target=netns.run, args=(repeat,))
        thread.start()
        try:
            yield outcomes
        finally:
            stop.set()
            thread.join()
