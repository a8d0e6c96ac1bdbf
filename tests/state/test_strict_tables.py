"""Tests of state files that move between machines with newer and older versions of SQLite."""

from __future__ import annotations

import ipaddress
import sqlite3
from pathlib import Path

import anyio
import pytest

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.containers.records import Attachment, AttachmentStore
from weftnet.ipam.address import Cidr
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, Identity, IpamChange, RingEntry
from weftnet.state.database import supports_strict
from weftnet.state.store import StateStore

NAME = PeerName.parse("ce:01:00:00:00:01")
IDENTITY = Identity(NAME, Cidr.parse("10.32.0.0/12").range)
OLD = (3, 34, 1)


def _write(store: StateStore, number: int) -> None:
    store.set_name(NAME)
    store.set_peers([f"host{number}"])
    holding = Allocation(number, 12, f"c{number}", True)
    IpamStore(store).commit(
        IpamChange(False, IDENTITY, (NAME,), entries=(RingEntry(1, 2, 3, number),))
    )
    IpamStore(store).commit(IpamChange(allocations=(holding,)))
    address = ipaddress.ip_interface("10.32.0.1/12")
    one = Attachment(f"c{number}", "ethwe", f"c{number}", "weave", "vethwe1", addresses=(address,))
    anyio.run(AttachmentStore(store).write, one.key, one)


def _content(store: StateStore) -> tuple[object, ...]:
    ipam = IpamStore(store).load()
    return (
        (store.name(), store.peers(), ipam.identity, ipam.seeds, ipam.entries),
        [held.ident for held in ipam.allocations],
        [record.container for record in AttachmentStore(store).load()],
    )


@pytest.mark.skipif(not supports_strict(), reason="this SQLite is an older one")
def test_an_older_version_reads_and_writes_what_a_newer_one_wrote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with StateStore.open(f"{tmp_path}/weft-") as store:
        _write(store, 1)
        written, path = _content(store), store.path
    # to this SQLite the word FUTURE is what STRICT is to one before 3.37
    path.write_bytes(path.read_bytes().replace(b" STRICT", b" FUTURE"))
    with pytest.raises(ConfigError, match="FUTURE"):
        StateStore.open(f"{tmp_path}/weft-")
    replaced = ((") FUTURE, WITHOUT", ") WITHOUT"), (") FUTURE", ")"))
    monkeypatch.setattr("weftnet.state.database._REPLACED", replaced)
    monkeypatch.setattr(sqlite3, "sqlite_version_info", OLD)
    for number in (2, 3):
        with StateStore.open(f"{tmp_path}/weft-") as store:
            assert _content(store) == written
            _write(store, number)
            written = _content(store)
    assert written[1:] == (["c1", "c2", "c3"], ["c1", "c2", "c3"])


def test_a_newer_version_reads_and_writes_what_an_older_one_wrote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as older:
        older.setattr(sqlite3, "sqlite_version_info", OLD)
        with StateStore.open(f"{tmp_path}/weft-") as store:
            _write(store, 1)
            written = _content(store)
            assert "STRICT" not in str(store.rows("SELECT sql FROM sqlite_master"))
    with StateStore.open(f"{tmp_path}/weft-") as store:
        assert _content(store) == written
        _write(store, 2)
        assert _content(store)[1:] == (["c1", "c2"], ["c1", "c2"])


def test_addresses_are_written_with_functions_that_older_versions_have(tmp_path: Path) -> None:
    used = set()

    def note(action: int, _first: str | None, function: str | None, *_: object) -> int:
        if action == sqlite3.SQLITE_FUNCTION:
            used.add(function)
        return sqlite3.SQLITE_OK

    with StateStore.open(f"{tmp_path}/weft-") as store:
        with store.change() as connection:
            connection.set_authorizer(note)
        _write(store, 1)
    assert used == {"coalesce", "json_extract", "max"}
