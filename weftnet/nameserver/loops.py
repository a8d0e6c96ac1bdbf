"""Detection of forwarding loops: resolvers that send this node's queries back to it.

The host's resolver may have this node as one of its own servers. A query for an external name would
then circulate for ever. A query that arrives while an equal one is in flight may also be another
program's. So each resolver gets a probe, a query for a random name, and one whose probe comes back
forms a loop.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import anyio

from weftnet.base.log import kv

log = logging.getLogger(__name__)

#: Time for which a resolver that forms a loop is not queried.
LOOP_S: Final = 60.0
#: Longest wait for a probe, and the shortest time between two tests.
PROBE_S: Final = 0.5
TEST_S: Final = 5.0
_HEADER: Final = b"\1\0\0\1\0\0\0\0\0\0"
_RANDOM_LEN: Final = 8

Send = Callable[[str, bytes], Awaitable[object]]


class LoopDetector:
    """The resolvers that form a loop. ``send`` queries one of them and awaits the response."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._until: dict[str, float] = {}
        self._probes: dict[bytes, str] = {}
        self._test_at = float("-inf")

    def looping(self) -> list[str]:
        """Return the resolvers that form a loop."""
        now = time.monotonic()
        self._until = {server: until for server, until in self._until.items() if until > now}
        return list(self._until)

    def awaits(self, question: bytes) -> bool:
        """Return whether ``question`` belongs to a probe in flight."""
        return question in self._probes

    def is_probe(self, question: bytes) -> bool:
        """Return whether ``question`` belongs to a probe, and record the loop if it does."""
        if (server := self._probes.pop(question, None)) is None:
            return False
        log.warning(
            "forwarding loop: a resolver of this host queries this node", extra=kv(addr=server)
        )
        self._until[server] = time.monotonic() + LOOP_S
        return True

    async def test(self, question: bytes, servers: Iterable[str]) -> bool:
        """Test ``servers`` because a query has come back; return whether one forms a loop."""
        now = time.monotonic()
        if now >= self._test_at:
            self._test_at = now + TEST_S
            with anyio.move_on_after(PROBE_S):
                async with anyio.create_task_group() as tasks:
                    for server in servers:
                        tasks.start_soon(self._probe, server, question)
        return bool(self.looping())

    async def _probe(self, server: str, question: bytes) -> None:
        # a resolver may forward by domain, so only the first label is replaced
        label = secrets.token_hex(_RANDOM_LEN).encode()
        probe = bytes((len(label),)) + label + question[1 + question[0] :]
        self._probes[probe] = server
        try:
            await self._send(server, secrets.token_bytes(2) + _HEADER + probe)
        finally:
            self._probes.pop(probe, None)
