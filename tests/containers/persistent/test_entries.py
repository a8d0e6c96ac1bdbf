"""Tests of how the node stores a persistent attachment, and finds its container again."""

from __future__ import annotations

import os
from ipaddress import IPv4Interface
from pathlib import Path

import anyio

from weftnet.containers.liveness.core import ContainerState, Observation
from weftnet.containers.liveness.origins import Origin
from weftnet.containers.persistent.entries import EntryStore, PersistentEntry
from weftnet.containers.records import Attachment
from weftnet.host.files import HostFiles
from weftnet.state.store import SET_SETTING, StateStore

ENTRY = PersistentEntry(
    Origin("/run/docker.sock"), "02:00:00:00:00:01", ("10.2.1.3/24",), aliases=()
)


def test_a_damaged_entry_does_not_cost_the_others(tmp_path: Path) -> None:
    with StateStore.open(str(tmp_path / "weft-")) as state:
        store = EntryStore(state)
        anyio.run(store.put, ("c1", "ethwe"), ENTRY)
        with state.change() as connection:
            connection.execute(SET_SETTING, ("lasting:c2:ethwe", "{"))
        assert store.load() == {("c1", "ethwe"): ENTRY}
        anyio.run(store.put, ("c1", "ethwe"), None)
        assert store.load() == {}


def test_a_crash_while_attaching_again_loses_no_address() -> None:
    unfinished = Attachment("c1", "ethwe", "c1", "weave", "vethwepl1", netns="/x", under_way=())
    revived = ENTRY.revived(unfinished)
    assert (revived.mac, revived.netns) == (ENTRY.mac, "")
    assert revived.addresses == (IPv4Interface("10.2.1.3/24"),)


def test_podmans_files(tmp_path: Path) -> None:
    ident, pid_file = "0123" * 16, tmp_path / "pidfile"
    directory = tmp_path / "containers" / ident / "userdata"
    origin = Origin(pid_file=str(pid_file), directory=str(directory))
    # The storage is not mounted yet.
    assert origin.observe(HostFiles(), ident) == Observation(ContainerState.STOPPED)
    directory.mkdir(parents=True)
    for text in ("", "x", "4194305", str(os.getpid())):  # the last: the id was used again
        pid_file.write_text(text)
        assert origin.observe(HostFiles(), ident) == Observation(ContainerState.STOPPED)
    directory.rmdir()
    assert origin.observe(HostFiles(), ident) == Observation(ContainerState.GONE)
