"""Tests of finding and reading Weave Net's state file."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from tests.migration.bolt_file import CONTAINER, VALUES, VECTOR, bolt_file
from tests.migration.shapes import decoded, leave, names
from weftnet.base.errors import ConfigError
from weftnet.base.go import gob
from weftnet.base.names import PeerName
from weftnet.host.files import HostFiles
from weftnet.ipam.address import Cidr
from weftnet.ipam.store import Allocation, RingEntry
from weftnet.migration.weave_file import (
    WeaveState,
    WeaveStateFile,
    encode_owned,
    find,
    is_weave_state,
)
from weftnet.state.bolt import BoltError


def held(cidr: str, ident: str, *, is_container: bool = False) -> Allocation:
    addr, prefix_len = Cidr.parse(cidr)
    return Allocation(addr, prefix_len, ident, is_container)


def test_all_that_weave_net_stored() -> None:
    first, second = 0xCE0100000001, 0xCE0200000002
    state = decoded()
    assert state.name == PeerName.parse(VECTOR["name"])
    assert state.peers == ("192.0.2.1",)
    assert state.ring is not None
    assert state.ring.universe == Cidr.parse(VECTOR["range"]).range
    assert state.ring.seeds == (first,)
    assert state.ring.entries == (
        RingEntry(Cidr.parse("10.40.0.0/32").addr, first, 5, 49149),
        RingEntry(Cidr.parse("10.40.192.0/32").addr, second, 3, 2056),
        RingEntry(Cidr.parse("10.40.200.9/32").addr, first, 1, 0),
        RingEntry(Cidr.parse("10.40.200.10/32").addr, second, 0, 14326),
    )
    assert set(state.allocations) == {
        held("10.40.0.1/16", "weave:expose"),
        held("10.40.0.2/16", CONTAINER),
        held("10.40.0.3/16", "10.40.0.3"),
        held("10.40.200.9/24", "foo"),
    }


def test_our_writer_writes_what_weave_net_does() -> None:
    assert set(
        decoded(ownedAddresses=encode_owned(list(decoded().allocations))).allocations
    ) == set(decoded().allocations)


def test_several_addresses_and_containers_that_docker_knew() -> None:
    allocations = [
        held("10.40.0.9/16", "a", is_container=True),
        held("192.168.7.1/24", "a", is_container=True),
        held("0.0.0.0/0", "b"),
    ]
    assert list(decoded(ownedAddresses=encode_owned(allocations)).allocations) == allocations


def test_an_address_has_one_owner() -> None:
    twice = encode_owned([held("10.40.0.9/16", "a"), held("10.40.0.9/24", "b")])
    assert list(decoded(ownedAddresses=twice).allocations) == [held("10.40.0.9/16", "a")]


def test_without_a_ring_nothing_is_allocated() -> None:
    fields = [("Start", gob.UINT), ("End", gob.UINT), ("Peer", gob.UINT)]
    kind = gob.FIRST_TYPE_ID
    numbers = map(gob.encode_uint, (0x0A280000, 0x0A290000, 0xCE0100000001))
    empty = gob.define_struct(kind, "Ring", fields)
    empty += gob.message(kind, gob.encode_fields(numbers))
    for state in (decoded(ring=None), decoded(ring=empty)):
        assert (state.ring, state.allocations) == (None, ())
        assert state.name is not None


@pytest.mark.parametrize("values", [{}, {b"version": b"\1\0"}])
def test_a_router_that_never_had_peers_or_addresses(values: dict[bytes, bytes]) -> None:
    assert WeaveState.decode(bolt_file(values)) == WeaveState()


def test_a_missing_name_is_taken_from_the_ring() -> None:
    assert decoded(peername=None) == decoded()


def test_addresses_that_are_no_list() -> None:
    kinds = gob.define_map(65, gob.STRING, 66, "") + gob.define_struct(
        66, "", [("IsContainer", gob.BOOL), ("Cidrs", gob.INT)]
    )
    one = gob.encode_string("a") + gob.encode_fields((None, gob.encode_int(7)))
    with pytest.raises(gob.GobError, match="expected a list of addresses"):
        decoded(ownedAddresses=kinds + gob.message(65, b"\0\1" + one))


@pytest.mark.parametrize("version", [None, b"", b"\2\0"])
def test_an_unknown_format_is_refused(version: bytes | None) -> None:
    with pytest.raises(BoltError, match="format"):
        decoded(version=version)


@pytest.mark.parametrize("key", ["ring", "peername", "directPeers", "ownedAddresses"])
@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        gob.bytes_value(b"x"),
        gob.message(gob.INT, b"\0" + gob.encode_int(-3)),
        gob.uint_value(1 << 60),
    ],
)
def test_values_of_the_wrong_type_are_refused(key: str, value: bytes) -> None:
    with pytest.raises(gob.GobError):
        decoded(**{key: value})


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
