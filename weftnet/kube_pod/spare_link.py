"""This module keeps the supervisor connected to the spare container of its pod.

The spare (:mod:`weftnet.kube_pod.spare`) starts the node if this connection breaks unexpectedly.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from weftnet.kube_pod.spare import GOODBYE, hello_message

_RETRY_S: Final = 0.5
_LOST: Final = (OSError, anyio.EndOfStream, anyio.BrokenResourceError)


async def keep_link(path: str) -> None:
    """Stay connected to the spare, which may restart; send the goodbye when cancelled."""
    while True:
        with suppress(*_LOST):
            async with await anyio.connect_unix(path) as link:
                await link.send(hello_message())
                try:
                    await link.receive()
                finally:
                    with anyio.move_on_after(_RETRY_S, shield=True), suppress(*_LOST):
                        await link.send(GOODBYE)
        await anyio.sleep(_RETRY_S)
