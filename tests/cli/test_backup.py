"""Tests of ``weft backup`` on running nodes, and of the node that is restored from the archive."""

from __future__ import annotations

import itertools
import signal
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_interface
from pathlib import Path

import pytest

from tests.cli.daemon import weft
from tests.control.membership.meshed import MeshControlProcess, free_port, host
from tests.waiting import until_sync
from weftnet.cli.launch import stored
from weftnet.state.store import StateStore

pytestmark = pytest.mark.timeout(180)

OPTIONS = ("--ipalloc-range", "10.32.0.0/24", "--ipalloc-init", "seed=ce:01:00:00:00:01")


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch) -> Path:
    path = tmp_path / "etc/weft.env"
    path.parent.mkdir()
    path.write_text("WEFT_ARGS=\n")
    monkeypatch.setattr(stored, "ENV_FILE", path)
    return path


def back_up(directory: Path) -> Path:
    archive = directory / "backup.tar.gz"
    assert weft("backup", str(archive), f"--db-prefix={directory}/1-") == (0, "", "")
    return archive


def restore(archive: Path) -> None:
    with tarfile.open(archive) as opened:
        opened.extractall("/", filter="tar")


def until_waiting(node: MeshControlProcess, count: int) -> None:
    until_sync(
        lambda: node.ask("GET", "/ipinfo/waiting").text.count("this host was restored") == count,
        "the requests wait",
    )


@pytest.mark.slow
def test_a_backup_under_load_restores_a_single_host(tmp_path: Path) -> None:
    given, done, port = {}, threading.Event(), free_port()

    def allocate() -> None:
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            given[f"c{number}"] = node.text("POST", f"/ip/c{number}")

    options = ("--ipalloc-range", "10.32.0.0/12", *OPTIONS[2:])
    with MeshControlProcess(tmp_path, 1, port, *options) as node, ThreadPoolExecutor() as pool:
        node.until_ready()
        load = pool.submit(allocate)
        try:
            until_sync(lambda: len(given) > 20, "allocations")
            before = dict(given)
            archive = back_up(tmp_path)
            count = len(given)
            until_sync(lambda: len(given) > count + 20, "allocations after the backup")
        finally:
            done.set()
        load.result()
        node.signal(signal.SIGKILL)  # which leaves a write-ahead log
    restore(archive)
    with MeshControlProcess(tmp_path, 1, port, *options) as node, ThreadPoolExecutor() as pool:
        node.until_ready()
        asked = pool.submit(node.text, "POST", "/ip/c0")
        until_waiting(node, 1)
        assert weft("drain", "--undo", f"--http-addr={node.api}")[0] == 0
        assert asked.result() == before["c0"]
        assert {ident: node.text("GET", f"/ip/{ident}") for ident in before} == before
        assert node.text("GET", f"/ip/{[*given][-1]}") == ""
    with MeshControlProcess(tmp_path, 1, port, *options) as node:
        node.until_ready()
        assert node.text("POST", "/ip/new") not in before.values()


@pytest.mark.daily
@pytest.mark.slow
def test_a_restored_host_does_not_allocate_what_it_has_donated_since(tmp_path: Path) -> None:
    port, subnet = free_port(), "10.32.0.8/29"
    with MeshControlProcess(tmp_path, 2, port, *OPTIONS) as two, ThreadPoolExecutor() as pool:
        with MeshControlProcess(tmp_path, 1, port, *OPTIONS, "--", host(2)) as one:
            one.until_ready()
            one.text("POST", "/ip/old")
            archive = back_up(tmp_path)
            two.until_ready()
            theirs = {two.text("POST", f"/ip/c{number}/{subnet}") for number in range(5)}
        restore(archive)
        two.signal(signal.SIGSTOP)
        with MeshControlProcess(tmp_path, 1, port, *OPTIONS, "--", host(2)) as one:
            one.until_ready()  # a restart before it has met a peer
        with MeshControlProcess(tmp_path, 1, port, *OPTIONS, "--", host(2)) as one:
            one.until_ready()
            fresh = pool.submit(one.text, "POST", f"/ip/new/{subnet}")
            fixed = pool.submit(one.ask, "PUT", f"/ip/fixed/{min(theirs)}")
            until_waiting(one, 2)
            two.signal(signal.SIGCONT)
            assert ip_interface(fresh.result()).ip not in {ip_interface(it).ip for it in theirs}
            assert fixed.result().status_code == 400


def test_the_archive_has_the_nodes_files(tmp_path: Path, settings: Path) -> None:
    StateStore.open(f"{tmp_path}/1-").close()
    for name in ("1-host.key", "cni/c1@eth0.ipam", "cni/.c2.new", "cni-pods/p", "unrelated"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch(0o600)
    archive = back_up(tmp_path)
    assert archive.stat().st_mode & 0o777 == 0o600
    with tarfile.open(archive) as opened:
        files = {Path("/", each.name): each for each in opened if each.isfile()}
    names = ("1-data.db", "1-data.db-wal", "1-host.key", "cni/c1@eth0.ipam", "cni-pods/p")
    assert files.keys() == {settings, *(tmp_path / name for name in names)}
    assert {files[tmp_path / name].mode & 0o777 for name in names} == {0o600}


@pytest.mark.parametrize(
    ("file", "prefix", "reason"),
    [
        ("{}", "{}/1-", "is not a regular file"),
        ("{}/none/b", "{}/1-", "No such file or directory"),
        ("{}/b", "{}/2-", "2-data.db: No such file or directory"),
        ("{}/b", "1-", "is not an absolute path"),
    ],
)
def test_mistakes(tmp_path: Path, file: str, prefix: str, reason: str) -> None:
    StateStore.open(f"{tmp_path}/1-").close()
    code, _, error = weft("backup", file.format(tmp_path), f"--db-prefix={prefix.format(tmp_path)}")
    assert (code, error.count("\n")) == (1, 1)
    assert reason in error
    assert not (tmp_path / "b").exists()
