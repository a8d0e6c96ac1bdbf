"""Reads the state, the health and the labels of root's podman containers from podman's files.

podman has no daemon, its API service is optional, and its command cannot run under the node's
systemd unit. Its events do not help either: they go to the journal, and ``stop`` comes only once
the container has ended. But podman commits each change of state to its database, ``stopping``
before it sends the signal, and writes the result of each health check to a file.

The files are read without locks, so that podman never waits for the node. A read that meets a write
may therefore lack containers, and the caller tries again.

Ref: podman 4.3 to 6.1, libpod/: sqlite_state.go, boltdb_state.go, healthcheck.go.
"""

from __future__ import annotations

import os
import re
import sqlite3
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import WeftError
from weftnet.base.threads import run_in_thread
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.host.files import HostFiles
from weftnet.state.bolt import read_nested

_USUAL_ROOT: Final = "/var/lib/containers/storage"
#: The database below podman's root. podman uses bbolt before 4.8, and up to 5.7 after an upgrade.
_SQLITE, _BOLT = "db.sql", "libpod/bolt_state.db"
#: The status of a podman or conmon that root has started outside of containers.
_PROCESS: Final = re.compile(rb"(?s)Name:\t(podman|conmon)\n.*\nUid:\t0\t.*\nNSpid:\t\d+\n")
#: A root in podman's arguments, or in those of the podman that conmon runs at a container's end.
_ROOT_OPTION: Final = re.compile("\0--(?:run)?root[=\0](?:--exit-command-arg\0)?(/[^\0]*)")
_QUERY: Final = "SELECT ID, c.JSON, s.JSON FROM ContainerConfig c JOIN ContainerState s USING (ID)"
_RUNNING, _PAUSED, _STOPPING = 3, 5, 8
_ERRORS: Final = (OSError, WeftError, sqlite3.Error, KeyError, TypeError, ValueError)
#: The pause after each read, which limits the cost of frequent health checks.
_PAUSE_S: Final = 0.1
#: Number of reads in a row that may lack a container before it counts as ready.
_ATTEMPTS: Final = 20


class _Config(msgspec.Struct, rename="camel"):
    labels: dict[str, str] = {}
    healthcheck: dict[str, object] | None = None
    health_log_destination: str = ""
    net_ns_ctr: str = ""
    is_infra: bool = msgspec.field(default=False, name="pause")
    init_type: str = msgspec.field(default="", name="init_container_type")


class _State(msgspec.Struct, rename="camel"):
    state: int
    run_dir: str = ""


class Podman:
    """The containers in the databases that :meth:`search` has found. All methods block.

    ``watched`` has the files that change if the result of the last :meth:`readiness` does.
    """

    def __init__(self, files: HostFiles) -> None:
        self.watched: set[Path] = set()
        self._files = files
        self._databases: set[Path] = set()
        self._containers: dict[str, tuple[_Config, _State]] = {}

    def search(self) -> None:
        """Find the databases of the podman processes and containers that run now.

        podman's options, its variables and several configuration files can each move the database.
        """
        roots = {_USUAL_ROOT}
        for process in Path(self._files.proc).glob("[0-9]*"):
            with suppress(OSError):
                if found := _PROCESS.match((process / "status").read_bytes()):
                    arguments = os.fsdecode((process / "cmdline").read_bytes())
                    roots.update(_ROOT_OPTION.findall(arguments))
                if found and found[1] == b"podman":  # conmon has no database open
                    opened = (each.resolve() for each in (process / "fd").iterdir())
                    roots.update(str(each.parent) for each in opened if each.name == _SQLITE)
        paths = (self._files.path(f"{root}/{name}") for root in roots for name in (_SQLITE, _BOLT))
        self._databases.update(map(Path, filter(os.path.isfile, paths)))

    def labels(self, ident: str) -> dict[str, str]:
        """Return the labels of a container that podman is starting; {} if it is not found."""
        self.search()
        for pause_s in (0, _PAUSE_S, _PAUSE_S) if self._databases else ():
            time.sleep(pause_s)
            self._read()
            if ident in self._containers:
                return self._containers[ident][0].labels
        return {}

    def readiness(self, idents: Iterable[str]) -> dict[str, bool]:
        """Return whether each container can serve. Leave out those that cannot be read."""
        self._read()
        found = {}
        for ident in idents:
            with suppress(*_ERRORS):
                found[ident] = self._is_ready(ident)
        return found

    def _read(self) -> None:
        # podman keeps an SQLite database open, so a commit shows only as its journal's deletion.
        self.watched = {Path(f"{one}{end}") for one in self._databases for end in ("", "-journal")}
        self._containers = {}
        for database in self._databases:
            with suppress(*_ERRORS):
                for ident, config, state in _rows(database):
                    self._containers[ident] = (
                        msgspec.json.decode(config, type=_Config),
                        msgspec.json.decode(state, type=_State),
                    )

    def _is_ready(self, ident: str) -> bool:
        config, state = self._containers[ident]
        if state.state != _RUNNING or not config.is_infra:
            return state.state == _RUNNING and not self._is_failing(ident)
        # The infra container has a pod's network, and the other members do the work.
        members = {
            member: its_state.state == _RUNNING
            for member, (its_config, its_state) in self._containers.items()
            if its_config.net_ns_ctr == ident and not its_config.init_type
        }
        return any(members.values()) and not any(map(self._is_failing, members))

    def _is_failing(self, ident: str) -> bool:
        """Return whether a container is paused or stopping, or does not pass its health check."""
        config, state = self._containers[ident]
        if (config.healthcheck or {}).get("Test") in (None, ["NONE"]):
            return state.state in (_PAUSED, _STOPPING)
        if state.state != _RUNNING:
            return True
        log = Path(state.run_dir).with_name("healthcheck.log")
        if config.health_log_destination.startswith("/"):
            log = Path(config.health_log_destination, f"{ident}-healthcheck.log")
        self.watched.add(log := Path(self._files.path(str(log))))
        return bool(msgspec.json.decode(log.read_bytes())["Status"] != "healthy")


class PodmanReadiness:
    """Follows whether podman's containers can serve, and passes that to ``set_ready``."""

    def __init__(
        self, files: HostFiles, set_ready: Callable[..., Coroutine[None, None, None]]
    ) -> None:
        #: The followed containers, each with the number of reads in a row that have lacked it.
        self.followed: dict[str, int] = {}
        self._podman = Podman(files)
        self._set_ready = set_ready
        self._waiting = anyio.CancelScope()

    def follow(self, ident: str) -> None:
        """Follow a container, until it is removed from ``followed``."""
        self.followed[ident] = 0
        self._waiting.cancel()

    async def run(self) -> None:
        """Read podman's files whenever they change, until cancelled."""
        with closing(PathWatch()) as watch:
            async with anyio.create_task_group() as tasks:
                while True:
                    self._waiting = anyio.CancelScope()
                    if not self.followed:
                        watch.close()
                        with self._waiting:
                            await anyio.sleep_forever()
                        continue
                    watch.watch(watched := self._podman.watched)
                    for ident, is_ready in (await self._read()).items():
                        tasks.start_soon(partial(self._set_ready, ident, is_ready=is_ready))
                    await anyio.sleep(_PAUSE_S)
                    if watched == self._podman.watched and not self._is_searching():
                        with self._waiting:
                            await watch.wait()

    def _is_searching(self) -> bool:
        return any(0 < misses <= _ATTEMPTS for misses in self.followed.values())

    async def _read(self) -> dict[str, bool]:
        if self._is_searching():
            await run_in_thread(self._podman.search)
        found = await run_in_thread(self._podman.readiness, list(self.followed))
        self.followed = {one: 0 if one in found else n + 1 for one, n in self.followed.items()}
        return found | {one: True for one, misses in self.followed.items() if misses > _ATTEMPTS}


def _rows(database: Path) -> Iterator[tuple[str, memoryview, memoryview]]:
    """Yield the id, the configuration and the state of each container."""
    if database.name == _SQLITE:
        with closing(sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)) as connection:
            yield from connection.execute(_QUERY)
    else:
        for ident, values in read_nested(database.read_bytes(), b"ctr"):
            yield ident.decode(), values[b"config"], values[b"state"]
