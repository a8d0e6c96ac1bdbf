"""This program runs a node's real CNI service, with simulated address allocation.

``tests/cni/calls/runtime.py`` starts it in a network namespace, with the arguments
``DIRECTORY [UNIVERSE [DEFAULT_SUBNET]]``. It prints ``ready`` when it accepts calls. A test injects
a fault by creating a file in the directory:

- ``not-ready``: STATUS fails, with the text of the file as its message.
- ``hang``: changes of the state file block.
- ``wait``: allocating an address blocks.
- ``refuse``: releasing an address fails.
- ``forget``: address lookups find nothing.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
import sys
import time
from collections.abc import Iterator
from ipaddress import IPv4Interface
from pathlib import Path

import anyio

from tests.containers.fake_addresses import FakeAddresses
from weftnet.base import log
from weftnet.base.errors import NotStoredError, OutOfBoundsError
from weftnet.cni.codes import CniCode
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.readiness import CniProblem
from weftnet.cni.service import CniService, CniSettings
from weftnet.containers.attachments import Attachments
from weftnet.containers.interfaces import Attacher
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.containers.records import AttachmentStore
from weftnet.containers.recovery import Recovery, prepare
from weftnet.host.files import HostFiles
from weftnet.host.service import HostService, HostSettings
from weftnet.state.store import StateStore


class HangingStateStore(StateStore):
    """A state file on a disk that may hang."""

    @contextlib.contextmanager
    def change(self) -> Iterator[sqlite3.Connection]:
        with super().change() as connection:
            yield connection
            while self.path.with_name("hang").exists():
                time.sleep(0.02)


class FileBackedAddresses(FakeAddresses):
    """Adds a range check and the injected faults, and keeps the allocations across restarts."""

    def __init__(self, directory: Path, universe: str, default: str) -> None:
        super().__init__(universe, default)
        self._directory = directory
        self._file = directory / "allocations.json"
        self._load()

    async def allocate(self, ident, subnet=None, **options):
        if subnet is not None and not subnet.subnet_of(self.universe):
            raise OutOfBoundsError(f"{subnet} is outside of {self.universe}")
        while (self._directory / "wait").exists():  # noqa: ASYNC110 - another process removes it
            await anyio.sleep(0.02)
        address = await super().allocate(ident, subnet, **options)
        self._commit()
        return address

    async def claim(self, *args, **options):
        await super().claim(*args, **options)
        self._commit()

    async def lookup(self, *args):
        return [] if (self._directory / "forget").exists() else await super().lookup(*args)

    async def free(self, ident, address):
        await super().free(ident, address)
        self._commit(is_release=True)

    async def delete(self, ident):
        await super().delete(ident)
        self._commit(is_release=True)

    def _load(self) -> None:
        stored = json.loads(self._file.read_text()) if self._file.exists() else {}
        self.held = {ident: list(map(IPv4Interface, cidrs)) for ident, cidrs in stored.items()}

    def _commit(self, *, is_release: bool = False) -> None:
        """Write the allocations to the file. On failure, undo the change and raise."""
        stored = {ident: list(map(str, cidrs)) for ident, cidrs in self.held.items() if cidrs}
        draft = self._file.with_suffix(".new")
        try:
            if is_release and (self._directory / "refuse").exists():
                raise OSError("the disk is full")
            draft.write_text(json.dumps(stored))
            draft.replace(self._file)
        except OSError as err:
            self._load()
            raise NotStoredError(str(err)) from err


async def main(directory: Path, universe: str, default: str) -> None:
    def readiness() -> CniProblem | None:
        with contextlib.suppress(FileNotFoundError):
            return CniProblem(
                CniCode.UNAVAILABLE, (directory / "not-ready").read_text().strip(), True
            )
        return None

    allocator = FileBackedAddresses(directory, universe, default)
    with contextlib.ExitStack() as held:
        state = held.enter_context(HangingStateStore.open(f"{directory}/weft-"))
        store = AttachmentStore(state)
        attacher = Attacher(has_flow_cache=lambda: True)
        held.callback(attacher.close)
        found = prepare(store, attacher, "weave")
        settings = CniSettings(directory / "cni.sock", directory / "state", directory / "net.d")
        others = CniAddresses(settings.state, state, HostFiles())
        attachments = Attachments(store, attacher, allocator, others)
        await Recovery(found, attachments).reconcile()
        host = HostService(HostSettings(packet_filter=False), allocator)
        liveness = ContainerLiveness()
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
