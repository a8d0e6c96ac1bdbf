"""Tests that a table stores exactly its prefix, key and text, and leaves other settings alone."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path

import anyio
import msgspec
import pytest

from weftnet.state.store import StateStore
from weftnet.state.table import Table, json_table


class Route(msgspec.Struct):
    hop: IPv4Address


ROUTE = Route(IPv4Address("10.32.0.1"))


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    with StateStore.open(f"{tmp_path}/weft-") as opened:
        yield opened


def test_values_are_settings_with_the_prefix(state: StateStore) -> None:
    state.mark_used()
    state.set_setting("routes:other", "x")
    table = json_table(state, "route:", Route)
    anyio.run(table.commit, {"a:*": ROUTE})
    assert state.setting("route:a:*") == '{"hop":"10.32.0.1"}'
    assert table.load() == {"a:*": ROUTE}
    anyio.run(table.commit, {"a:*": None})
    assert state.rows("SELECT key FROM setting") == [("routes:other",)]


@pytest.mark.parametrize("text", ["", "{}", '{"hop":"10.32"}'])
def test_a_damaged_value_is_reported_and_stays_stored(state: StateStore, text: str) -> None:
    table = json_table(state, "route:", Route)
    anyio.run(table.commit, {"good": ROUTE})
    state.set_setting("route:bad", text)
    damaged: list[str] = []
    assert table.load() == table.load(lambda key, _: damaged.append(key)) == {"good": ROUTE}
    assert damaged == ["route:bad"]
    assert table.texts()["bad"] == text


def test_changes_share_the_callers_transaction(state: StateStore) -> None:
    table = Table(state, "count:", str, int)
    anyio.run(table.commit, {"a": 1})

    def write_and_fail() -> None:
        with state.change() as connection:
            table.write(connection, {"a": None, "b": 0})
            raise KeyError

    with pytest.raises(KeyError):
        write_and_fail()
    assert table.load() == {"a": 1}
    with state.change() as connection:
        table.write(connection, {"a": None, "b": 0})
    assert table.load() == {"b": 0}
