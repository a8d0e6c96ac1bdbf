"""Tests of the state that a rollback writes for Weave Net.

tests/runtimes covers a host with Docker.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.migration.shapes import decoded, leave, names, wanted
from weftnet.base.errors import ConfigError
from weftnet.cli.removal import Removal
from weftnet.cli.rollback import Rollback
from weftnet.host.files import HostFiles
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, IpamChange
from weftnet.migration.return_state import ReturnedState
from weftnet.migration.take_over import open_state
from weftnet.migration.weave_file import WeaveState, find
from weftnet.state.store import state_path

FIRST = 0x0A280100  # 10.40.1.0


def hand_back(prefix: str, files: HostFiles, *, is_running: bool = False) -> None:
    node = Removal("hand-back", prefix, Path(f"{prefix}control.sock"))
    with Rollback(node, files).returning(is_running=is_running):
        node.remove_state("weave")


def test_only_dockers_containers_stay_marked_as_containers(
    root: Path, files: HostFiles, prefix: str
) -> None:
    """Weave Net frees the marked addresses of which Docker runs no container."""
    leave(root / "weavedb/weavedata.db")
    idents = ("of-docker", "of-podman", "docker:0123456789ab", "weave:network")
    held = tuple(Allocation(FIRST + at, 16, ident, True) for at, ident in enumerate(idents))
    with open_state(prefix, wanted(files)) as store:
        old = tuple(each.addr for each in decoded().allocations)
        IpamStore(store).commit(IpamChange(addrs_gone=old, allocations=held))
        returned = ReturnedState.of(store, {"of-docker"})
    assert returned is not None
    assert returned.unseen == (Allocation(FIRST + 1, 16, "of-podman", False),)
    assert set(WeaveState.decode(returned.state.encode()).allocations) == {
        held[0],
        Allocation(FIRST + 2, 16, "10.40.1.2", False),
        *returned.unseen,
    }


@pytest.mark.parametrize("is_in_place", [False, True])
def test_the_file_returns_to_its_place_and_is_adopted_again(
    root: Path, files: HostFiles, prefix: str, is_in_place: bool
) -> None:
    path = leave(state_path(prefix) if is_in_place else root / "weavedb/weavedata.db")
    expected = set(decoded().allocations)
    for turn in range(2):
        expected.add(new := Allocation(FIRST + turn, 16, f"new{turn}", False))
        with open_state(prefix, wanted(files)) as store:
            IpamStore(store).commit(IpamChange(allocations=(new,)))
        for _ in range(2):  # the same command again changes nothing
            hand_back(prefix, files)
            left = WeaveState.decode(path.read_bytes())
            assert set(left.allocations) == expected
            assert (left.name, left.peers, left.ring) == (
                decoded().name,
                decoded().peers,
                decoded().ring,
            )


def test_the_state_stays_if_the_file_cannot_be_written(
    root: Path, files: HostFiles, prefix: str
) -> None:
    path = leave(root / "weavedb/weavedata.db")
    open_state(prefix, wanted(files)).close()
    path.with_name("weavedata.db.returned").mkdir()
    with pytest.raises(ConfigError, match=f"cannot write {path}"):
        hand_back(prefix, files)
    assert state_path(prefix).exists()


def test_a_running_router_gets_claims_instead_of_a_file(
    root: Path, files: HostFiles, prefix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = leave(root / "weavedb/weavedata.db")
    open_state(prefix, wanted(files)).close()
    hand_back(prefix, files, is_running=True)
    assert names(path.parent) == ["weavedata.db.adopted"]
    assert "curl -X PUT 127.0.0.1:6784/ip/foo/10.40.200.9/24\n" in capsys.readouterr().err


def test_a_damaged_state_is_named_before_it_is_removed(files: HostFiles, prefix: str) -> None:
    state_path(prefix).parent.mkdir()
    state_path(prefix).write_bytes(b"?" * 4096)
    (loss,) = Rollback(Removal("hand-back", prefix, Path("/none")), files).losses()
    assert "what Weave Net cannot take over is unknown" in loss
    hand_back(prefix, files)
    assert not state_path(prefix).exists()


def test_a_returned_file_does_not_hide_the_one_that_weave_net_has_used(
    root: Path, files: HostFiles
) -> None:
    returned = leave(root / "var/lib/weave/weavedata.db")
    used = leave(root / "var/lib/docker/volumes" / ("0f" * 32) / "_data/weavedata.db")
    os.utime(used, (0, 1))
    assert find(files, None) == returned
    os.utime(returned, (0, 0))
    with pytest.raises(ConfigError, match=f"{returned}, {used}; name the right one"):
        find(files, None)
