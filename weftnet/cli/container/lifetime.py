"""Implements the first process of a node's container, which runs ``weft launch`` and stops it.

When dockerd shuts down, it signals all containers at once. The other containers still need their
network then, and dockerd needs the network driver to clean up after them. This process therefore
stops the node only after those containers have ended.

Ref: docs/start/install.md#reboots.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.errors import WeftError
from weftnet.base.threads import run_in_thread
from weftnet.cli import client
from weftnet.cli.container.installation import HOST, REMOVE, RETIRED
from weftnet.cli.launch.child import Child
from weftnet.cli.terminal import notify
from weftnet.containers.runtimes.api_client import Docker
from weftnet.containers.runtimes.names import DOCKER_SOCKET
from weftnet.linux.netns import process_netns_paths
from weftnet.options.common import DEFAULT_HTTP_ADDR, PROC

_PING_S: Final = 3.0
_POLL_S: Final = 0.25
#: Time to wait for Docker's next call to the driver after a container has ended. A dockerd that was
#: restarted after a crash makes no such call.
_QUIET_S: Final = 3.0


async def run(arguments: Sequence[str]) -> int:
    """Run ``weft launch`` with these arguments; return the container's exit code."""
    argv = [sys.executable, "-P", "-m", "weftnet.cli", "launch", "--no-stored-options", *arguments]
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        node = None if RETIRED.exists() else Child.start(argv, os.environ)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_watch, node, tasks.cancel_scope)
            async for signum in signals:
                if signum != signal.SIGHUP:
                    break
                if node is not None:
                    node.signal(signum)
            await run_in_thread(_outlive_containers, abandon_on_cancel=True)
            tasks.cancel_scope.cancel()
        if node is None:
            return 0
        node.signal(signal.SIGTERM)
        status = await node.wait()
    return status if status >= 0 else 128 - status


async def _watch(node: Child | None, scope: anyio.CancelScope) -> None:
    if node is not None:
        await node.wait()
    if RETIRED.exists():  # keep the container running, since its end would kill weft reset
        notify(REMOVE)
    else:
        scope.cancel()


def _outlive_containers() -> None:
    """If dockerd is shutting down, wait until it has removed the driver's endpoints."""
    with suppress(WeftError):  # dockerd closes its API before it stops the containers
        Docker(DOCKER_SOCKET, timeout_s=_PING_S).send("GET", "/_ping")
        return
    notify("Docker is stopping; the node stops after the containers on its networks")
    before: list[str] = []
    deadline = time.monotonic() + _QUIET_S
    while (paths := _namespaces()) and time.monotonic() < deadline:
        if paths != before or _inodes(paths) & _inodes(process_netns_paths(PROC)):
            before, deadline = paths, time.monotonic() + _QUIET_S
        time.sleep(_POLL_S)
    time.sleep(_POLL_S)  # ReleaseAddress follows the last DeleteEndpoint


def _namespaces() -> list[str]:
    """Return the path of each endpoint's network namespace; none if the node does not respond."""
    try:
        rows = client.call_json(DEFAULT_HTTP_ADDR, "GET", "/attach")["Attachments"]
        return [HOST.path(row["Netns"]) for row in rows if row["Network"].startswith("docker:")]
    except WeftError:
        return []


def _inodes(paths: Iterable[str]) -> set[tuple[int, int]]:
    found = set()
    for path in paths:
        with suppress(OSError):
            status = Path(path).stat()
            found.add((status.st_dev, status.st_ino))
    return found
