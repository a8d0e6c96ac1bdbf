"""A node's CNI service in its own network namespace: ``DIRECTORY [UNIVERSE [DEFAULT]]``.

Prints a line when it serves. ``not-ready`` in the directory is the problem for STATUS. While there
is a file ``hang`` the disk hangs.
"""

from __future__ import annotations

import contextlib
import sqlite3
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import anyio

from tests.cni.calls.file_ipam import FileIpam
from weftnet.base import log
from weftnet.cni.codes import Code
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.readiness import Problem
from weftnet.cni.service import CniService, CniSettings
from weftnet.containers.attachments import Attachments
from weftnet.containers.interfaces import Attacher
from weftnet.containers.liveness.service import Liveness
from weftnet.containers.records import AttachmentStore
from weftnet.containers.recovery import Recovery, prepare
from weftnet.host.files import HostFiles
from weftnet.host.service import HostService, HostSettings
from weftnet.state.store import StateStore


class Disk(StateStore):
    """A state file on a disk that may hang."""

    @contextlib.contextmanager
    def change(self) -> Iterator[sqlite3.Connection]:
        with super().change() as connection:
            yield connection
            while self.path.with_name("hang").exists():
                time.sleep(0.02)


async def main(directory: Path, universe: str, default: str) -> None:
    def readiness() -> Problem | None:
        with contextlib.suppress(FileNotFoundError):
            return Problem(Code.UNAVAILABLE, (directory / "not-ready").read_text().strip(), True)
        return None

    allocator = FileIpam(directory, universe, default)
    with contextlib.ExitStack() as held:
        state = held.enter_context(Disk.open(f"{directory}/weft-"))
        store = AttachmentStore(state)
        attacher = Attacher(has_flow_cache=lambda: True)
        held.callback(attacher.close)
        found = prepare(store, attacher, "weave")
        settings = CniSettings(directory / "cni.sock", directory / "state", directory / "net.d")
        others = CniAddresses(settings.state, state, HostFiles())
        attachments = Attachments(store, attacher, allocator, others)
        await Recovery(found, attachments).reconcile()
        host = HostService(HostSettings(packet_filter=False), allocator)
        liveness = Liveness()
        service = CniService(
            settings, attachments, liveness, others.records, host, readiness=readiness
        )
        held.callback(service.close)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(liveness.run)
            await tasks.start(service.run)
            print("ready", flush=True)


if __name__ == "__main__":
    log.setup("debug", "kv")
    where, *ranges = sys.argv[1:]
    world, *subnet = ranges or ["10.32.0.0/16"]
    anyio.run(main, Path(where), world, subnet[0] if subnet else world)
