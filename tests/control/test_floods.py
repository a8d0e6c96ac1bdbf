"""Tests of the multicast groups that a peer publishes, and of the router's table of receivers."""

from __future__ import annotations

import random

from weftnet.base.names import PeerName
from weftnet.contract.floods import Receives
from weftnet.control.floods import BURST, CHANNEL, NARROWING_S, OwnGroups, Receivers, encode_groups
from weftnet.ipam.store import IpamChange, RingEntry
from weftnet.mesh.gossip.peer_info import PeerInfo


def test_joins_are_published_at_once_and_leaves_later() -> None:
    own = OwnGroups()
    for count in range(BURST + 1):
        own.update(frozenset(range(count)), 0)
        assert own.published == set(range(count))
    own.update(frozenset(), 1)
    assert (own.published, own.deadline) == (set(range(BURST)), NARROWING_S)
    own.update(frozenset({99}), 2)
    assert own.published is None
    own.update(frozenset({99}), own.deadline)
    assert own.published == {99}


def test_no_container_makes_the_record_change_without_bound() -> None:
    own, rng, changes, minutes = OwnGroups(), random.Random(1), 0, 10
    for tick in range(minutes * 60 * 20):
        wanted = None if rng.random() < 0.001 else frozenset(rng.sample(range(9), rng.randrange(3)))
        before = own.published
        own.update(wanted, tick / 20)
        changes += own.published != before
        assert own.published is None or (wanted is not None and wanted <= own.published)
    assert minutes < changes <= BURST + 10 * minutes


ONE, TWO = (PeerName.from_int(number) for number in (1, 2))


def test_only_a_new_owner_is_a_change_of_the_ring() -> None:
    table = Receivers(RingEntry(token, 1, 0, 8) for token in range(0, 8 * 65_536, 8))
    assert len(table.take_changes()[1]) == 65_536 * 23
    table.apply(IpamChange(entries=(RingEntry(8, 1, 1, 7),)))
    assert not table.has_changes
    table.apply(IpamChange(tokens_gone=(0,), entries=(RingEntry(8, 2, 2, 7),)))
    removed = Receives.TOKEN.entry(ONE.octets, 0) + Receives.TOKEN.entry(ONE.octets, 8)
    assert table.take_changes() == (removed, Receives.TOKEN.entry(TWO.octets, 8))


def test_records() -> None:
    table, name = Receivers(()), ONE.octets
    peer, lan, every = (kind.entry(name) for kind in (Receives.PEER, Receives.LAN, Receives.ALL))
    seven, eight = (Receives.GROUP.entry(name, group) for group in (7, 8))

    def after(groups: bytes | None, *, lan: bool = False) -> tuple[bytes, bytes]:
        info = PeerInfo(name, 1, 1, (CHANNEL,), groups=groups, lan=lan)
        table.set_peers({ONE: info, TWO: PeerInfo(TWO.octets, 1, 1, groups=b"")})
        return table.take_changes()

    assert after(None) == (b"", peer + every)
    assert after(encode_groups([7])) == (every, seven)
    assert after(encode_groups([7, 8])) == (b"", eight)
    assert after(b"bad") == (seven + eight, every)
    assert after(b"", lan=True) == (b"", lan)
    table.set_peers({})
    assert table.take_changes() == (peer + lan + every, b"")


def test_lists() -> None:
    table = Receivers(())
    table.set_lists({(1, 1): frozenset({5, 6})})
    table.take_changes()
    table.set_lists({(1, 1): frozenset({5}), (2, 3): frozenset({1 << 100})})
    added = Receives.ADDRESS.entry(TWO.octets, 1 << 100)
    assert table.take_changes() == (Receives.ADDRESS.entry(ONE.octets, 6), added)
