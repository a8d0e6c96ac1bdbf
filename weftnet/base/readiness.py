"""Readiness of descriptors that may report errors.

An event loop on libuv (uvloop) silently stops watching a descriptor when that descriptor
reports an error: a socket whose interface was down for a moment, or that was aborted from outside,
is then never read again. An epoll descriptor in between reports no errors of its own. It is
readable when the watched one has data or an error, so that the reader fetches the error like any
other result. The cost is one more descriptor for each.
"""

from __future__ import annotations

import errno
import select
from types import TracebackType
from typing import Final, Self

import anyio

_POLL_S: Final = 0.05


class Readiness:
    """A descriptor to watch in place of ``fd``; level-triggered. The owner has to close it."""

    def __init__(self, fd: int) -> None:
        self._epoll = select.epoll()
        self._epoll.register(fd, select.EPOLLIN)

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        return self._epoll.fileno()

    def close(self) -> None:
        """Close the descriptor; ``fd`` stays open."""
        self._epoll.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, err: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.close()


async def wait_readable(fd: int) -> None:
    """Wait until ``fd`` has data or an error, also while the process has no descriptor left."""
    while True:
        try:
            readiness = Readiness(fd)
        except OSError as err:
            if err.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            # an error would end the tasks that watch the kernel, and the process with them
            await anyio.sleep(_POLL_S)
            if _is_readable(fd):
                return
        else:
            with readiness:
                await anyio.wait_readable(readiness.fileno())
            return


def _is_readable(fd: int) -> bool:
    poller = select.poll()  # unlike epoll, it takes no descriptor
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(0))
