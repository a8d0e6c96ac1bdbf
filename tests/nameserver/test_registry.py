"""Tests of the registry of this host's DNS names: their owners, lifetimes and storage."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.errors import ConfigError
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.registry import EXPOSE, EXTERN, NameRegistry, OwnedNames, Row
from weftnet.nameserver.store import NameStore
from weftnet.state.store import SET_SETTING, StateStore

WEB, SHOP = "web.weave.local.", "Shop.weave.local."
ONE, TWO = frozenset({1}), frozenset({1, 2})


def test_names_of_a_container_follow_its_addresses_and_end_with_it() -> None:
    names = NameRegistry({})
    assert names.sync({"c": ONE}) == ["c"]
    names.name("c", [WEB], ONE)
    names.add("c", Row(SHOP, 1))
    assert names.sync({"c": TWO}) == []
    assert names.active((), ()) == {(name, "c", at) for name in (WEB, SHOP) for at in (1, 2)}
    names.sync({"c": frozenset({2})})
    assert names.active((), ()) == {(WEB, "c", 2), (SHOP, "c", 2)}
    assert names.active({"c"}, ()) == set()  # it has ended, but may be back
    names.sync({})
    assert names.active((), ()) == set()
    assert names.take_changes() == {"c": None}


def test_a_container_without_names_stays_without_them() -> None:
    names = NameRegistry({})
    names.name("c", [], ONE)
    assert names.sync({"c": ONE}) == []
    assert names.take_changes() == {"c": OwnedNames(set(), is_attached=True)}


def test_names_of_the_host_are_active_while_it_has_the_address() -> None:
    names = NameRegistry({EXPOSE: OwnedNames({Row(WEB, 7)}), EXTERN: OwnedNames({Row(SHOP, 9)})})
    names.sync({})
    assert names.active((), ()) == {(SHOP, EXTERN, 9)}
    assert names.active((), {7}) == {(SHOP, EXTERN, 9), (WEB, EXPOSE, 7)}
    assert names.others() == []


def test_unmanaged_containers_keep_their_names_until_removed() -> None:
    names = NameRegistry({})
    names.add("docker", Row(WEB, 3))
    names.sync({"c": ONE})
    assert names.others() == ["docker"]
    names.forget("docker")
    assert names.active((), ()) == set()


@pytest.mark.parametrize(
    ("given", "left"),
    [
        ((None, None, None), set()),
        (("a", None, None), {("b", WEB, 1)}),
        ((None, "WEB.weave.local.", None), {("a", SHOP, 1)}),
        ((None, None, 2), {("a", WEB, 1), ("a", SHOP, 1), ("b", WEB, 1)}),
        (("a", WEB, 1), {("a", WEB, 2), ("a", SHOP, 1), ("b", WEB, 1)}),
        (("c", None, None), {("a", WEB, 1), ("a", WEB, 2), ("a", SHOP, 1), ("b", WEB, 1)}),
    ],
)
def test_what_matches_is_removed(
    given: tuple[str | None, str | None, int | None], left: set[tuple[str, str, int]]
) -> None:
    names = NameRegistry({})
    for ident, *row in (("a", WEB, 1), ("a", WEB, 2), ("a", SHOP, 1), ("b", WEB, 1)):
        names.add(ident, Row(*row))  # type: ignore[arg-type]
    names.remove(*given)
    assert {(ident, name, at) for name, ident, at in names.active((), ())} == left


def test_a_file_keeps_names_and_skips_what_it_cannot_read(tmp_path: Path) -> None:
    with StateStore.open(f"{tmp_path}/") as state:
        store = NameStore(state)
        held = {
            "c": OwnedNames({Row(WEB, 1), Row(SHOP, 2)}, is_attached=True),
            EXTERN: OwnedNames(),
        }
        anyio.run(store.save, held)
        assert store.load() == held
        anyio.run(store.save, {"c": None})
        with state.change() as connection:
            connection.execute(SET_SETTING, ("names:x", "other\njunk\nweb.weave.local. 10.0.0.300"))
        assert store.load() == {EXTERN: OwnedNames(), "x": OwnedNames()}
        anyio.run(store.save, {})


def test_what_was_not_stored_is_stored_later() -> None:
    names = NameRegistry({})
    names.add("a", Row(WEB, 1))
    changes = names.take_changes()
    assert names.take_changes() == {}
    names.mark_unsaved(changes)
    names.forget("a")
    assert names.take_changes() == {"a": None}


@pytest.mark.parametrize(
    ("name", "of_container", "of_user"),
    [
        ("web", WEB, WEB),
        ("web.", None, WEB),
        ("web.weave.local", WEB, WEB),
        ("Web.Weave.Local.", "Web.Weave.Local.", "Web.Weave.Local."),
        ("web.1", "web.1.weave.local.", None),
        ("web.example.org.", None, None),
        ("notweave.local", "notweave.local.weave.local.", None),
        ("a b", None, None),
        ("", None, None),
        ("x" * 64, None, None),
    ],
)
def test_full_names(name: str, of_container: str | None, of_user: str | None) -> None:
    domain = Domain("weave.local")
    assert domain.of_container(name) == of_container
    assert domain.of_user(name) == of_user


@pytest.mark.parametrize("text", ["", "a..b", "a b", "x" * 64, "."])
def test_invalid_domains(text: str) -> None:
    with pytest.raises(ConfigError, match="--dns-domain"):
        Domain(text)


@given(st.text(max_size=80))
def test_any_text_is_a_full_name_or_none(text: str) -> None:
    domain = Domain()
    for full in (domain.of_container(text), domain.of_user(text)):
        assert full is None or domain.contains(full)
