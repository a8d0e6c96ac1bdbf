"""Tests of following podman's files when they are locked, damaged or missing.

tests/runtimes/test_podman_health.py has the tests with podman itself.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from tests.waiting import until
from weftnet.containers.runtimes import podman
from weftnet.containers.runtimes.podman import Podman, PodmanReadiness
from weftnet.host.files import HostFiles

STORAGE = "var/lib/containers/storage"
CONFIG = {"labels": {"tier": "web"}, "healthcheck": {"Test": ["CMD", "true"]}}
RUNNING, STOPPING = ({"state": state, "runDir": "/run/web/userdata"} for state in (3, 8))


@pytest.fixture
def files(tmp_path: Path) -> HostFiles:
    for directory in (STORAGE, "proc", "run/web"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "run/web/healthcheck.log").write_text('{"Status": "healthy"}')
    return HostFiles(str(tmp_path), str(tmp_path / "proc"))


@pytest.fixture
def database(files: HostFiles) -> Iterator[sqlite3.Connection]:
    """Yield the open database of a podman with the healthy container ``web``."""
    with closing(sqlite3.connect(Path(files.root, STORAGE, "db.sql"), autocommit=True)) as opened:
        for table, shape in (("ContainerConfig", CONFIG), ("ContainerState", RUNNING)):
            opened.execute(f"CREATE TABLE {table} (ID TEXT, JSON TEXT)")
            opened.execute(f"INSERT INTO {table} VALUES ('web', ?)", [json.dumps(shape).encode()])
        yield opened


@pytest.fixture
async def reports(
    files: HostFiles, database: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[bool]]:
    """Follow ``web``, and yield the list of what is reported about it."""
    monkeypatch.setattr(podman, "_PAUSE_S", 0.001)
    found: list[bool] = []

    async def set_ready(ident: str, *, is_ready: bool) -> None:
        found.append(is_ready)

    readiness = PodmanReadiness(files, set_ready)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(readiness.run)
        readiness.follow("web")
        await until(lambda: found == [True, True], "a read before and after the watch began")
        yield found
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_only_a_change_causes_a_read(
    database: sqlite3.Connection, reports: list[bool]
) -> None:
    await anyio.sleep(0.1)
    assert reports == [True, True]
    database.execute("UPDATE ContainerState SET JSON = ?", [json.dumps(STOPPING)])
    await until(lambda: not reports[-1], "the commit is noticed")


@pytest.mark.anyio
@pytest.mark.parametrize("damaged", [f"{STORAGE}/db.sql", "run/web/healthcheck.log"])
@pytest.mark.parametrize("content", [b"", b"[]", b"\xff" * 5000], ids=["empty", "list", "noise"])
async def test_an_unreadable_container_counts_as_ready_until_it_can_be_read(
    files: HostFiles, reports: list[bool], damaged: str, content: bytes
) -> None:
    await anyio.Path(files.root, "run/web/healthcheck.log").write_text('{"Status": "unhealthy"}')
    await until(lambda: not reports[-1], "it is unhealthy")
    intact = await (path := anyio.Path(files.root, damaged)).read_bytes()
    await path.write_bytes(content)
    await until(lambda: reports[-1], "it counts as ready")
    await path.write_bytes(intact)
    await until(lambda: not reports[-1], "it is unhealthy again")


def test_a_locked_database_is_read(files: HostFiles, database: sqlite3.Connection) -> None:
    database.execute("BEGIN EXCLUSIVE")
    database.execute("DELETE FROM ContainerConfig")
    assert Podman(files).labels("web") == {"tier": "web"}


@pytest.mark.parametrize(
    ("user", "pids", "is_trusted"), [(0, "7", True), (1000, "7", False), (0, "7\t1", False)]
)
@pytest.mark.usefixtures("database")
def test_only_roots_podman_on_the_host_names_a_storage(
    files: HostFiles, user: int, pids: str, is_trusted: bool
) -> None:
    Path(files.root, STORAGE).rename(Path(files.root, "elsewhere"))
    (process := Path(files.proc, "7")).mkdir()
    status = f"Name:\tpodman\nPid:\t7\nUid:\t{user}\t0\t0\t0\nGid:\t0\nNSpid:\t{pids}\n"
    (process / "status").write_text(status)
    (process / "cmdline").write_text("podman\0--root=/elsewhere\0run\0")
    assert bool(Podman(files).labels("web")) == is_trusted
