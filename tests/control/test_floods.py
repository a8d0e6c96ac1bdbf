"""Tests of the router's table of receivers."""

from __future__ import annotations

from weftnet.base.names import PeerName
from weftnet.contract.floods import Receives
from weftnet.control.floods import Receivers
from weftnet.ipam.store import IpamChange, RingEntry
from weftnet.mesh.gossip.peer_info import PeerInfo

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
    peer, lan = (kind.entry(name) for kind in (Receives.PEER, Receives.LAN))
    table.set_peers({ONE: PeerInfo(name, 1, 1)})
    assert table.take_changes() == (b"", peer)
    table.set_peers({ONE: PeerInfo(name, 1, 2, lan=True)})
    assert table.take_changes() == (b"", lan)
    table.set_peers({})
    assert table.take_changes() == (peer + lan, b"")


def test_lists() -> None:
    table = Receivers(())
    table.set_lists({(1, 1): frozenset({5, 6})})
    table.take_changes()
    table.set_lists({(1, 1): frozenset({5}), (2, 3): frozenset({1 << 100})})
    added = Receives.ADDRESS.entry(TWO.octets, 1 << 100)
    assert table.take_changes() == (Receives.ADDRESS.entry(ONE.octets, 6), added)
