"""A way to wait until a file descriptor is readable that keeps working after an error.

An event loop on libuv (uvloop) silently stops watching a descriptor that reports an error. A socket
whose interface was down for a moment, or that another process aborted, would never be read again.

The event loop therefore watches an epoll descriptor, which in turn watches the real descriptor. The
epoll descriptor reports no errors of its own. It is readable when the real descriptor has data or
an error, so the reader gets the error from its next read. This costs one more descriptor.
"""

from __future__ import annotations

import errno
import select
from typing import Final

import anyio

_POLL_S: Final = 0.05


def readiness_of(fd: int) -> select.epoll:
    """Return a level-triggered epoll object to watch in place of ``fd``. The caller closes it."""
    epoll = select.epoll()
    epoll.register(fd, select.EPOLLIN)
    return epoll


async def wait_readable(fd: int) -> None:
    """Wait until ``fd`` has data or an error, even if the process has run out of descriptors."""
    while True:
        try:
            readiness = readiness_of(fd)
        except OSError as err:
            if err.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            # Poll instead. An exception would end the tasks that read the kernel's events, and
            # with them the process.
            await anyio.sleep(_POLL_S)
            if _is_readable(fd):
                return
        else:
            with readiness:
                await anyio.wait_readable(readiness.fileno())
            return


def _is_readable(fd: int) -> bool:
    poller = select.poll()  # Unlike epoll, poll needs no descriptor.
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(0))
