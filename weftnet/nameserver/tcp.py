"""MessageStream frames DNS messages on a TCP connection, each with a two-byte length prefix."""

from __future__ import annotations

from anyio.abc import ByteStream


class MessageStream:
    """The messages of one connection, in both directions."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._data = b""

    async def receive(self) -> bytes:
        """Return the next message.

        Raises:
            anyio.EndOfStream, anyio.BrokenResourceError: the connection has ended.
        """
        while len(self._data) < 2 or len(self._data) < self._end:
            self._data += await self._stream.receive()
        message, self._data = self._data[2 : self._end], self._data[self._end :]
        return message

    @property
    def _end(self) -> int:
        return 2 + int.from_bytes(self._data[:2], "big")

    async def send(self, message: bytes) -> None:
        """Send a message. Raises BrokenResourceError if the connection has ended."""
        await self._stream.send(len(message).to_bytes(2, "big") + message)
