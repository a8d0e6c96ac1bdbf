"""Gives the code for attachments access to the host's kernel and files, in worker threads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import anyio

from weftnet.base.threads import run_in_thread
from weftnet.containers.attach_queue import AttachQueue
from weftnet.containers.interfaces import Attacher
from weftnet.host.files import HostFiles

CONCURRENCY: Final = 8


class HostAccess:
    """The blocking interfaces to the host, and the worker threads in which they are called.

    ``files`` resolves paths of the host, such as those of network namespaces.
    """

    def __init__(self, attacher: Attacher, files: HostFiles) -> None:
        self.attacher = attacher
        self.netlink = attacher.host
        self.files = files
        self.queue = AttachQueue()
        self._limiter = anyio.CapacityLimiter(CONCURRENCY)

    async def run[**P, T](
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a blocking function in a worker thread; cancellation waits for it to return.

        At most :data:`CONCURRENCY` such functions run at the same time.
        """
        call = partial(function, *args, **kwargs)
        return await run_in_thread(call, limiter=self._limiter)
