"""The supervisor's connection to the spare of its pod (:mod:`cli.launch.spare`)."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from weftnet.cli.launch.spare import FAREWELL, greeting

_RETRY_S: Final = 0.5
_LOST: Final = (OSError, anyio.EndOfStream, anyio.BrokenResourceError)


async def keep_link(path: str) -> None:
    """Stay connected to the spare, which may come and go; say farewell when cancelled."""
    while True:
        with suppress(*_LOST):
            async with await anyio.connect_unix(path) as link:
                await link.send(greeting())
                try:
                    await link.receive()
                finally:
                    with anyio.move_on_after(_RETRY_S, shield=True), suppress(*_LOST):
                        await link.send(FAREWELL)
        await anyio.sleep(_RETRY_S)
