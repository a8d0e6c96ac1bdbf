"""Which file is found, and which is refused."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from tests.migration.bolt_file import VALUES
from tests.migration.shapes import decoded, leave, names
from weftnet.base.errors import ConfigError
from weftnet.host.files import HostFiles
from weftnet.migration.weave_file import WeaveStateFile, find, is_weave_state

VOLUME = "var/lib/docker/volumes"


@pytest.mark.parametrize("place", ["weavedb/weavedata.db", "var/lib/weave/weave-netdata.db"])
def test_found_where_weave_net_keeps_it(place: str, root: Path, files: HostFiles) -> None:
    assert find(files, None) is None
    path = leave(root / place)
    assert find(files, None) == path
    assert find(files, "") is None, "not wanted"
    with WeaveStateFile.open(path) as left:
        assert left.state == decoded()
    assert names(path.parent) == [path.name]


def test_one_file_at_two_paths_counts_once(root: Path, files: HostFiles) -> None:
    path = leave(root / "var/lib/weave/weave-netdata.db")
    (root / "weavedb").mkdir()
    (root / "weavedb/weave-netdata.db").hardlink_to(path)
    assert find(files, None) == root / "weavedb/weave-netdata.db"


def test_several_files_need_adopt_db(root: Path, files: HostFiles) -> None:
    first = leave(root / "weavedb/weavedata.db")
    second = leave(root / "var/lib/weave/weavedata.db")
    with pytest.raises(ConfigError, match=f"{first}, {second}; name the right one, or '' for"):
        find(files, None)
    assert find(files, "/weavedb/weavedata.db") == first


def test_a_file_in_a_docker_volume_needs_adopt_db(root: Path, files: HostFiles) -> None:
    leave(root / VOLUME / "named" / "_data" / "weavedata.db")
    assert find(files, None) is None
    path = leave(root / VOLUME / ("0f" * 32) / "_data" / "weavedata.db")
    with pytest.raises(ConfigError, match=f"this may be the state of Weave Net: {path}; name"):
        find(files, None)
    assert find(files, f"/{path.relative_to(root)}") == path


@pytest.mark.parametrize("content", [None, b"", b"SQLite format 3\0" * 9])
def test_adopt_db_must_name_a_state_file(
    content: bytes | None, root: Path, files: HostFiles
) -> None:
    if content is not None:
        (root / "some.db").write_bytes(content)
    with pytest.raises(ConfigError, match=r"--adopt-db: /some.db is not a state file of Weave Net"):
        find(files, "/some.db")


def test_pipes_and_links_are_not_opened(root: Path, tmp_path: Path) -> None:
    os.mkfifo(root / "pipe")
    (root / "link").symlink_to(leave(tmp_path / "real.db"))
    for name in ("pipe", "link"):
        assert not is_weave_state(root / name)
        with pytest.raises(ConfigError, match=f"cannot read {root / name}"):
            WeaveStateFile.open(root / name)


def test_the_file_of_a_running_router_is_refused(root: Path) -> None:
    path = leave(root / "weavedb/weavedata.db")
    with path.open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(ConfigError, match=r"Weave Net is running, it has .* open; stop it"):
            WeaveStateFile.open(path)
        WeaveStateFile.open(path, stopped=False).close()  # reading needs no lock
    with WeaveStateFile.open(path), path.open("rb") as router, pytest.raises(BlockingIOError):
        fcntl.flock(router, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize("damage", ["cut", "tokens outside", "no CIDR"])
def test_a_damaged_file_is_refused_and_left(damage: str, root: Path) -> None:
    path = leave(root / "weavedb/weavedata.db")
    if damage == "cut":
        path.write_bytes(path.read_bytes()[:5000])
    else:
        ring = bytearray(VALUES[b"ring"])
        start, end = bytes.fromhex("fc0a280000"), bytes.fromhex("fc0a290000")
        ring[ring.index(end if damage == "no CIDR" else start) + 4] += 1
        leave(path, VALUES | {b"ring": bytes(ring)})
    before = path.read_bytes()
    with pytest.raises(ConfigError, match=r"weavedata.db is damaged .*; move it away, or skip it"):
        WeaveStateFile.open(path)
    assert path.read_bytes() == before
