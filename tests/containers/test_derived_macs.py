"""Tests of MAC addresses that are derived from a container's IP address.

An IP address may go unannounced only if no neighbour can have cached another MAC address for it.
"""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network

import pytest

from weftnet.base.names import PeerName
from weftnet.containers.derived_macs import RANGES_MAX, DerivedMacs
from weftnet.containers.records import Attachment
from weftnet.ipam.address import Range
from weftnet.ipam.mapping import AddressMapping
from weftnet.ipam.store import Allocation, IpamChange

UNIVERSE = IPv4Network("10.32.0.0/12")
ADDRESS = IPv4Interface("10.32.0.5/12")
NUMBER = int(ADDRESS.ip)
SPACE = Range(NUMBER - 5, NUMBER + 100_000)
OTHER_MAC = "02:42:0a:20:00:05"


def node(peer: int = 1, *, unused: bool = True) -> DerivedMacs:
    macs = DerivedMacs(PeerName.from_int(peer), "weave", AddressMapping(universe=UNIVERSE))
    macs.add_unused([SPACE] if unused else [])
    macs.set_owned([SPACE])
    return macs


def record(mac: str) -> Attachment:
    return Attachment("web", "eth0", "web", "weave", "vethwepl1", mac=mac, addresses=(ADDRESS,))


def allocate(macs: DerivedMacs) -> None:
    macs.apply(IpamChange(allocations=(Allocation(NUMBER, 12, "web", is_container=True),)))


def is_silent(macs: DerivedMacs, asked: str = "", *, announced: bool = True) -> bool:
    """Start and end a container; return whether it needed no announcement."""
    allocate(macs)
    mac = asked or macs.choose("weave", [ADDRESS], ()) or ""
    silent = macs.needing_no_announcement("weave", mac, [ADDRESS])
    macs.attached(record(mac), announced=announced)
    macs.apply(IpamChange(addrs_gone=(NUMBER,)))
    return bool(silent)


def test_a_derived_mac_depends_on_the_address_and_the_host() -> None:
    mac = node().choose("weave", [ADDRESS], ())
    assert mac is not None
    assert mac.endswith(":20:00:05")
    assert int(mac[:2], 16) & 3 == 2
    assert node().choose("weave", [ADDRESS], ()) == mac != node(2).choose("weave", [ADDRESS], ())
    assert node().choose("weave", [ADDRESS], {mac}) is None
    assert node().choose("other", [ADDRESS], ()) is None
    assert node().choose("weave", [IPv4Interface("10.40.0.1/12")], ()) is None


def test_an_address_with_an_unknown_past_is_announced_once() -> None:
    macs = node(unused=False)
    assert [is_silent(macs, announced=False), is_silent(macs), is_silent(macs)] == [
        False,
        False,
        True,
    ]


@pytest.mark.parametrize("between", ["asked-for MAC", "another plugin", "claim", "another owner"])
def test_an_address_is_announced_after_another_use(between: str) -> None:
    macs = node()
    assert [is_silent(macs), is_silent(macs)] == [True, True]
    if between == "asked-for MAC":
        assert not is_silent(macs, OTHER_MAC)
    elif between == "another plugin":
        allocate(macs)
        macs.apply(IpamChange(addrs_gone=(NUMBER,)))
    elif between == "claim":
        macs.forget([NUMBER])
    else:
        assert macs.set_owned([]) == [Range(SPACE.start, NUMBER), Range(NUMBER + 1, SPACE.end)]
        macs.set_owned([SPACE])
    assert [is_silent(macs), is_silent(macs)] == [False, True]


def test_a_late_list_of_unused_addresses_is_ignored() -> None:
    macs = node(unused=False)
    macs.add_unused([SPACE])
    assert not is_silent(macs)


def test_a_restored_history_yields_to_the_records() -> None:
    before = node()
    assert is_silent(before)
    for records, expected in (([], True), ([record(OTHER_MAC)], False)):
        macs = node(unused=False)
        macs.restore(before.history(), records)
        assert is_silent(macs) is expected


@pytest.mark.slow
def test_false_claims_cannot_make_the_history_grow() -> None:
    macs = node()
    macs.forget(range(SPACE.start, SPACE.start + 2 * RANGES_MAX + 10, 2))
    assert macs.history().unused == ()
