"""A TCP connection or UDP flow between two network namespaces, whose sockets a test holds."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from itertools import count

from weftnet.base.ip import Family
from weftnet.linux.netns import Netns

_PORTS, _MESSAGES = count(3000), count()
#: How long a message may take. A test waits this long for each message that must not arrive.
_WAIT_S = 0.1


class Flow:
    """A flow to a port of its own at ``address``. ``client`` and ``server`` are namespace paths."""

    def __init__(self, held: ExitStack, client: str, server: str, address: str, kind: int) -> None:
        def open_socket(path: str) -> socket.socket:
            with Netns.open(path) as netns:
                made = netns.run(lambda: socket.socket(Family.of(address).af, kind))
            made.settimeout(10)
            return held.enter_context(made)

        self._client, self._server = open_socket(client), open_socket(server)
        self._server.bind((address, next(_PORTS)))
        if kind == socket.SOCK_STREAM:
            self._server.listen()
        self._client.connect(self._server.getsockname())
        if kind == socket.SOCK_STREAM:
            self._server = held.enter_context(self._server.accept()[0])
        else:
            self._server.connect(self._client.getsockname())

    def arrives(self, wait_s: float = _WAIT_S) -> bool:
        """Return whether a single message reaches the server."""
        return _passes(self._client, self._server, wait_s)

    def returns(self, wait_s: float = _WAIT_S) -> bool:
        """Return whether a single message reaches the client."""
        return _passes(self._server, self._client, wait_s)

    def works(self, wait_s: float = _WAIT_S) -> bool:
        """Return whether a message passes in each direction."""
        return self.arrives(wait_s) and self.returns(wait_s)


def _passes(sender: socket.socket, receiver: socket.socket, wait_s: float) -> bool:
    message = b"<%d>" % next(_MESSAGES)
    receiver.settimeout(wait_s)
    with suppress(OSError):
        sender.send(message)
        while received := receiver.recv(1 << 16):
            if message in received:
                return True
    return False
