"""Requests over a gossip channel that wait for a response from one peer.

The owner of a channel keeps one :class:`Pending` for each kind of request. ``Pending`` chooses the
request IDs, matches responses to requests, and applies the time-out. The owner encodes and decodes
the messages, and puts the ID into both the request and the response::

    state = await pending.request(peer, lambda request_id: encode_query(request_id))

    def on_unicast(self, source, data, now):
        request_id, state = decode_response(data)
        pending.resolve(source, request_id, state)

A request is sent only once. The mesh may lose a unicast while routes change, so the caller must
handle a missing response.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.names import PeerName
from weftnet.mesh.interface import GossipChannel

#: Width of a request ID. IDs are random, so that a late response to the node's previous run matches
#: no request. Released nodes drop a ``WeftLeases`` message with a wider ID.
ID_BITS: Final = 62


class _Request[Response]:
    def __init__(self) -> None:
        self.done = anyio.Event()
        self.response: Response | None = None


class Pending[Response]:
    """The requests that this node has sent on ``channel``, each of which waits ``timeout_s``."""

    def __init__(self, channel: GossipChannel, timeout_s: float) -> None:
        self._channel = channel
        self._timeout_s = timeout_s
        self._requests: dict[tuple[PeerName, int], _Request[Response]] = {}

    def __len__(self) -> int:
        return len(self._requests)

    async def request(self, peer: PeerName, encode: Callable[[int], bytes]) -> Response | None:
        """Send a request to ``peer`` and return its response.

        ``encode`` gets a new request ID and returns the message to send. The result is None if the
        peer is unreachable, or does not respond in time.
        """
        request_id = secrets.randbits(ID_BITS)
        request = self._requests[peer, request_id] = _Request[Response]()
        try:
            if self._channel.send(peer, encode(request_id)):
                with anyio.move_on_after(self._timeout_s):
                    await request.done.wait()
        finally:
            del self._requests[peer, request_id]
        return request.response

    def resolve(self, source: PeerName, request_id: int, response: Response) -> None:
        """Pass a response to the request that waits for it.

        The response is ignored if its request has ended, or was not sent to ``source``.
        """
        if (request := self._requests.get((source, request_id))) is not None:
            request.response = response
            request.done.set()
