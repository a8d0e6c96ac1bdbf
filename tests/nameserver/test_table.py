"""Property tests, by Hypothesis, of merging DNS tables with any messages in any order."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.nameserver.world import NOW, ONE, TWO, US, Entry, SimulatedDnsPeer, said
from weftnet.base.errors import ConfigError
from weftnet.mesh.gossip.dns_wire import VERSION_MAX, Name, State, decode, encode
from weftnet.nameserver import table as module
from weftnet.nameserver.table import NameTable

HOSTNAMES = st.sampled_from(["a.weave.local.", "A.weave.local.", "b.weave.local."])
CONTAINERS = st.sampled_from(["c1", "c2"])
ADDRESSES = st.integers(1, 2)
ORIGINS = st.sampled_from([int(ONE), int(TWO)])
STATES = st.builds(State, st.integers(0, 5), st.sampled_from([0, NOW - 5, NOW]))
NAMES = st.builds(Name, HOSTNAMES, ORIGINS, CONTAINERS, ADDRESSES)
MESSAGES = st.lists(st.lists(st.tuples(NAMES, STATES), max_size=6), max_size=8)


def merged(messages: list[list[Entry]]) -> NameTable:
    found = NameTable(int(US))
    for message in messages:
        found.merge(message, NOW)
    return found


@pytest.mark.slow
@given(MESSAGES, st.randoms(use_true_random=False))
def test_any_order_and_any_repetition_give_one_table(
    messages: list[list[Entry]], rng: object
) -> None:
    wanted = merged(messages).entries()
    again = messages * 2
    rng.shuffle(again)  # type: ignore[attr-defined]
    assert merged(again).entries() == wanted
    assert not merged([*messages, wanted]).merge(wanted, NOW).all


@pytest.mark.slow
@given(MESSAGES)
def test_lookups_are_the_living_entries(messages: list[list[Entry]]) -> None:
    found = merged(messages)
    living = {name for name, state in found.entries() if not state.tombstone}
    assert found.living() == len(living)
    for hostname in ("a.weave.local.", "B.WEAVE.LOCAL."):
        wanted = {each for each in living if each.hostname.lower() == hostname.lower()}
        assert set(found.lookup(hostname)) == wanted
    for address in (1, 2):
        assert set(found.reverse(address)) == {each for each in living if each.addr == address}
    assert found.origins() == {
        origin: count
        for origin in (int(ONE), int(TWO))
        if (count := sum(name.origin == origin for name, _ in found.entries()))
    }


OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from(["add", "remove", "restart", "gossip", "wait"]),
        st.integers(0, 2),
        HOSTNAMES,
        CONTAINERS,
        ADDRESSES,
    ),
    max_size=30,
)


@pytest.mark.slow
@given(OPERATIONS)
@settings(deadline=None)
def test_routers_agree_on_what_each_of_them_has(
    operations: list[tuple[str, int, str, str, int]],
) -> None:
    """Three routers add, delete, restart and gossip; then all know exactly what each one has."""
    names = (US, ONE, TWO)
    routers = [
        SimulatedDnsPeer(name, *(other for other in names if other != name)) for name in names
    ]
    wanted: list[set[tuple[str, str, int]]] = [set(), set(), set()]

    def spread() -> None:
        for _ in range(3):
            for sender in routers:
                messages = [each for each in (sender.channel.complete(),) if each is not None]
                messages += [each for each in sender.channel.take_updates() if each is not None]
                for receiver in (each for each in routers if each is not sender):
                    for payload in [data for each in messages for data in each.encode()]:
                        receiver.channel.on_gossip(payload, 0.0)

    for kind, at, hostname, container, address in operations:
        router, mine = routers[at], (hostname.lower(), container, address)
        if kind == "add":
            router.channel.add(hostname, container, address)
            wanted[at].add(mine)
        elif kind == "remove":
            router.channel.remove([one for one in router.table.own() if _mine(one) == mine])
            wanted[at].discard(mine)
        elif kind == "restart":
            # it has the same containers as before, and its clock goes on
            fresh = SimulatedDnsPeer(names[at], *(other for other in names if other != names[at]))
            fresh.clock.now = router.clock.now
            for own in wanted[at]:
                fresh.channel.add(*own)
            routers[at] = fresh
        elif kind == "gossip":
            spread()
        else:
            for each in routers:
                each.clock.now += 700
    spread()
    for router in routers:
        living = {name for name, state in router.table.entries() if not state.tombstone}
        for at, name in enumerate(names):
            assert {_mine(each) for each in living if each.origin == int(name)} == wanted[at]


def _mine(name: Name) -> tuple[str, str, int]:
    return name.hostname.lower(), name.container, name.addr


@pytest.mark.slow
@given(st.lists(st.tuples(NAMES, STATES), unique_by=lambda entry: entry[0]), st.integers(0, NOW))
def test_what_is_encoded_is_decoded(entries: list[Entry], timestamp: int) -> None:
    assert decode(encode(timestamp, sorted(entries))) == (timestamp, sorted(entries))


WEB = Name("web.weave.local.", int(ONE), "c0ffee", 1)


@pytest.mark.parametrize(
    ("name", "state"),
    [
        (WEB, State(1, NOW + 1801)),
        (WEB, State(VERSION_MAX + 1, 0)),
        (WEB, State(-1, 0)),
        (WEB._replace(hostname="a\x1b[2J."), State(0, 0)),
        (WEB._replace(hostname=""), State(0, 0)),
        (WEB._replace(container="x" * 129), State(0, 0)),
        (WEB._replace(addr=1 << 32), State(0, 0)),
    ],
)
def test_entries_that_are_rejected(name: Name, state: State) -> None:
    ours = SimulatedDnsPeer(US, ONE)
    assert ours.receive((name, state)) == []
    assert len(ours.table) == 0


def test_the_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ORIGIN_MAX", 3)
    monkeypatch.setattr(module, "ENTRIES_MAX", 5)
    ours = SimulatedDnsPeer(US, ONE, TWO)
    for origin in (ONE, TWO):
        many = [(WEB._replace(origin=int(origin), addr=at), State(0, 0)) for at in range(5)]
        ours.receive(*many)
    assert ours.table.origins() == {int(ONE): 3, int(TWO): 2}
    with pytest.raises(ConfigError, match="this network has 5, and the limit is 5"):
        ours.channel.add("web.weave.local.", "c", 1)
    known = (WEB._replace(addr=0), State(1, NOW))
    assert ours.receive(known) == [known]  # what is known still changes
    ours.channel.add("web.weave.local.", "c", 1)
    assert len(ours.table) == ours.table.living() == 5
    with pytest.raises(ConfigError, match="a name has letters"):
        NameTable(1).add("a b.weave.local.", "c", 1)


def test_names_that_have_ended_leave_room_on_every_router(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ORIGIN_MAX", 3)
    ours, theirs = NameTable(1), NameTable(2)
    for number in range(20):
        name = ours.add(f"job{number}.weave.local.", "c", 1)
        assert not theirs.merge(ours.entries(), NOW).refused
        assert theirs.lookup(name.hostname) == [name]
        ours.remove(name, NOW)
        theirs.merge(ours.entries(), NOW)
        assert not ours.merge(theirs.entries(), NOW).all  # no tombstone comes back
        assert max(len(ours), len(theirs)) <= 3
    for number in range(3):
        ours.add(f"web{number}.weave.local.", "c", 1)
    with pytest.raises(ConfigError, match="this host has 3, and the limit is 3"):
        ours.add("late.weave.local.", "c", 1)


def test_the_messages_of_a_table_cover_all_entries() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    many = [(WEB._replace(addr=at), State(at % 3, 0)) for at in range(2500)]
    ours.receive(*many)
    assert said(ours.channel.complete()) == sorted(many)


def test_the_first_name_that_only_weave_net_takes_is_reported() -> None:
    table = NameTable(1)
    names = [Name(f"{each}.weave.local.", 2, "c", 5) for each in ("web", "*.wild", "a+b")]
    merge = table.merge([(name, State(0, 0)) for name in names], 1000)
    assert (merge.updated, merge.refused, merge.invalid) == ([names[0]], 2, names[1])


def test_every_router_has_the_own_name_first_also_after_restarts() -> None:
    other = NameTable(int(ONE))
    for own in ("db1.", "db1.", "zzz.", "db1.", "db1."):
        table = NameTable(int(US))
        table.add("a.", "weave:extern", 1)
        for hostname in ("aaa.", "db1.", "zzz."):
            name = table.add(hostname, "c1", 1)
            assert name is not None
            table.rank(name, is_alias=hostname != own)
        table.merge(other.entries(), NOW)
        other.merge(table.entries(), NOW)
        assert other.entries() == table.entries()
        assert other.reverse(1)[0].hostname == own
