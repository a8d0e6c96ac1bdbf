"""Tests that multicast is flooded at any size, and that directed multicast of 0.6.0 arrives."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.native.floods.network import FLOODED, LimitedFloodHarness, data, directed, to_group
from tests.native.world import datagram, mac_of, record

pytestmark = pytest.mark.native
both_families = pytest.mark.parametrize("group", ["239.1.2.3", "ff05::1:3"])


@both_families
def test_a_group_goes_to_every_peer(group: str) -> None:
    assert LimitedFloodHarness().receivers(data(group)) == FLOODED


def test_membership_reports_pass_in_both_directions() -> None:
    world, report = LimitedFloodHarness(), b"\x16\0\0\0" + ip_address("239.1.2.3").packed
    assert world.receivers(to_group("239.1.2.3", report, proto=2)) == FLOODED
    remote = to_group("239.1.2.3", report, mac=mac_of(1), proto=2)
    assert world.arrive(1, remote).frames == [remote]


@both_families
def test_directed_multicast_is_restored_and_not_flooded_on(group: str) -> None:
    frame = data(group, mac=mac_of(1))
    outcome = LimitedFloodHarness(broadcast={1: [2]}).arrive(1, directed(frame))
    assert (outcome.frames, outcome.sent) == ([frame], [])


@both_families
def test_a_relay_fragments_a_long_directed_packet(group: str) -> None:
    frame = data(group, 1350) if ":" in group else data(group, 1350, flags="DF")
    relayed = LimitedFloodHarness(mtu=1300).receive(datagram(1, record(1, 2, directed(frame))))
    assert [each.to for each in relayed.sent] == [2, 2]
    pieces = LimitedFloodHarness().arrive(1, *(each.frame for each in relayed.sent)).frames
    assert [each[:6] for each in pieces] == [frame[:6]] * 2
