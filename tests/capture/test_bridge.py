"""Tests of the bridge and the router's port on a real kernel: creation, repair and conflicts."""

from __future__ import annotations

import errno
from contextlib import closing
from typing import Any

import pytest
from pyroute2 import IPRoute

from tests.capture.links import PACKET, TAP, add, attributes, change, link, links
from tests.native.namespace import in_new_netns
from weftnet.base.errors import CaptureError, NetlinkError
from weftnet.capture.bridge import (
    MTU_MAX,
    TAP_MTU_MAX,
    BridgeLayout,
    check_name_conflicts,
    ensure_bridge,
    ensure_pair,
    ensure_port,
    remove_pair_if_new,
)
from weftnet.capture.tap import open_tap
from weftnet.linux.devices import PACKET_END

# ---- the bridge ----


@in_new_netns
def test_the_bridge_is_made_once() -> None:
    assert ensure_bridge(TAP) == ["bridge created"]
    found = attributes("weave")
    assert found == {"mac": TAP.mac, "mtu": 1410, "master": None, "up": True}
    data = link("weave").get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_DATA")
    assert data.get_attr("IFLA_BR_MCAST_SNOOPING") == 0
    index = link("weave")["index"]
    assert ensure_bridge(TAP) == []
    assert link("weave")["index"] == index


@in_new_netns
def test_a_bridge_that_was_there_is_repaired_and_keeps_its_addresses() -> None:
    add("weave", kind="bridge")
    with IPRoute() as ip:
        index = ip.link_lookup(ifname="weave")[0]
        ip.addr("add", index=index, address="10.32.0.1", prefixlen=12)
    assert ensure_bridge(TAP) == ["bridge set up"]
    assert attributes("weave")["mac"] == TAP.mac
    assert attributes("weave")["mtu"] == 1410
    data = link("weave").get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_DATA")
    assert data.get_attr("IFLA_BR_MCAST_SNOOPING") == 0
    with IPRoute() as ip:
        addresses = [addr.get_attr("IFA_ADDRESS") for addr in ip.get_addr(index=index, family=2)]
    assert addresses == ["10.32.0.1"]


@in_new_netns
def test_a_bridge_set_down_is_repaired() -> None:
    ensure_bridge(TAP)
    change("weave", state="down")
    assert ensure_bridge(TAP) == ["bridge set up"]
    assert attributes("weave")["up"]


@in_new_netns
@pytest.mark.parametrize("mtu", [1280, 1410, 9000, 65535])
def test_the_bridges_mtu_is_its_own_whatever_joins(mtu: int) -> None:
    layout = BridgeLayout("weave", TAP.mac, mtu, "tap")
    ensure_bridge(layout)
    add("v0", kind="veth", peer={"ifname": "v1"})
    change("v0", mtu=1000)
    change("v0", master=link("weave")["index"])
    assert attributes("weave")["mtu"] == mtu
    change("v0", mtu=1100)
    assert attributes("weave")["mtu"] == mtu


# ---- the port ----


@in_new_netns
@pytest.mark.parametrize("mtu", [1410, 65535])
def test_the_tap_joins_once(mtu: int) -> None:
    layout = BridgeLayout("weave", TAP.mac, mtu, "tap")
    port = open_tap(layout.port)
    ensure_bridge(layout)
    assert ensure_port(layout) == ["port joined to the bridge"]
    found = attributes(layout.port)
    assert found["master"] == link("weave")["index"]
    assert (found["mtu"], found["up"]) == (TAP_MTU_MAX, True)
    assert attributes("weave")["mtu"] == mtu
    assert ensure_port(layout) == []
    assert ensure_bridge(layout) == []
    port.close()
    # the router is gone, the port and the bridge are as they were
    assert ensure_port(layout) == []


@in_new_netns
def test_a_port_that_was_taken_out_or_down_is_repaired() -> None:
    port = open_tap(TAP.port)
    ensure_bridge(TAP)
    ensure_port(TAP)
    change(TAP.port, master=0)
    assert ensure_port(TAP) == ["port joined to the bridge"]
    change(TAP.port, state="down")
    assert ensure_port(TAP) == ["port set up"]
    change(TAP.port, mtu=900)
    assert ensure_port(TAP) == []
    assert attributes(TAP.port)["mtu"] == TAP_MTU_MAX
    assert attributes("weave")["mtu"] == 1410
    port.close()


def port_settings(name: str) -> Any:
    return link(name).get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_SLAVE_DATA")


@in_new_netns
@pytest.mark.parametrize(
    ("setting", "value", "said"),
    [
        ("bcast_flood", 0, "bcast_flood on"),
        ("mcast_flood", 0, "mcast_flood on"),
        ("unicast_flood", 0, "flood on"),
        ("learning", 0, "learning on"),
        ("isolated", 1, "isolated off"),
        ("locked", 1, "locked off"),
        ("neigh_suppress", 1, "neigh_suppress off"),
        ("proxyarp", 1, "proxy_arp off"),
        ("mcast_to_ucast", 1, "mcast_to_unicast off"),
        ("state", 1, "state 3"),
    ],
)
def test_a_setting_that_keeps_frames_from_the_port_is_repaired(
    setting: str, value: int, said: str
) -> None:
    port = open_tap(TAP.port)
    ensure_bridge(TAP)
    ensure_port(TAP)
    index = link(TAP.port)["index"]
    before = port_settings(TAP.port).get_attr(f"IFLA_BRPORT_{setting.upper()}")
    with IPRoute() as ip:
        ip.brport("set", index=index, **{f"IFLA_BRPORT_{setting.upper()}": value})
    assert ensure_port(TAP) == [f"{TAP.port}: {said}"]
    assert port_settings(TAP.port).get_attr(f"IFLA_BRPORT_{setting.upper()}") == before
    assert ensure_port(TAP) == []
    port.close()


@in_new_netns
def test_the_state_of_ports_is_spanning_trees_while_that_runs() -> None:
    port = open_tap(TAP.port)
    ensure_bridge(TAP)
    change("weave", kind="bridge", br_stp_state=1)
    ensure_port(TAP)
    assert port_settings(TAP.port).get_attr("IFLA_BRPORT_STATE") != 3
    assert ensure_port(TAP) == []
    port.close()


@in_new_netns
def test_a_missing_port_or_bridge_is_named() -> None:
    with pytest.raises(NetlinkError, match="find vethwe-bridge: no such device") as err:
        ensure_port(TAP)
    assert err.value.errno == errno.ENODEV
    port = open_tap(TAP.port)
    with pytest.raises(NetlinkError, match="find weave: no such device"):
        ensure_port(TAP)
    port.close()


@in_new_netns
def test_the_packet_pair() -> None:
    assert ensure_pair(PACKET) == ["veth pair created"]
    assert ensure_pair(PACKET) == []
    ensure_bridge(PACKET)
    assert ensure_port(PACKET) == ["port joined to the bridge", f"{PACKET_END} set up"]
    assert attributes(PACKET.port)["master"] == link("weave")["index"]
    far = attributes(PACKET_END)
    assert (far["master"], far["mtu"], far["up"]) == (None, MTU_MAX, True)
    assert ensure_port(PACKET) == []
    change(PACKET_END, state="down")
    assert ensure_port(PACKET) == [f"{PACKET_END} set up"]


@in_new_netns
def test_a_failed_start_takes_back_only_what_it_made() -> None:
    made = ensure_pair(PACKET)
    remove_pair_if_new(PACKET, made)
    assert links() == {"lo"}
    ensure_pair(PACKET)
    remove_pair_if_new(PACKET, ensure_pair(PACKET))
    assert {PACKET.port, PACKET_END} <= links()


# ---- what is not ours ----


@in_new_netns
def test_a_clean_host_and_our_own_devices_are_fine() -> None:
    check_name_conflicts(TAP)
    assert links() == {"lo"}
    port = open_tap(TAP.port)
    check_name_conflicts(TAP)
    ensure_bridge(TAP)
    ensure_port(TAP)
    check_name_conflicts(TAP)
    port.close()
    check_name_conflicts(TAP)


@in_new_netns
def test_conflicting_devices_are_refused_with_a_remedy() -> None:
    add("weave", kind="veth", peer={"ifname": "x"})
    with pytest.raises(CaptureError, match=r"weave: .* is a veth, not a bridge; .*--weave-bridge"):
        check_name_conflicts(TAP)


@in_new_netns
def test_a_port_of_the_wrong_kind() -> None:
    ensure_pair(PACKET)
    check_name_conflicts(PACKET)
    with pytest.raises(CaptureError, match=r"not a tun; .* start with --adopt, or") as err:
        check_name_conflicts(TAP)
    assert "\n" not in str(err.value)


@in_new_netns
def test_a_tap_where_a_pair_is_wanted() -> None:
    port = open_tap(TAP.port)
    with pytest.raises(CaptureError, match="is a tun, not a veth"):
        check_name_conflicts(PACKET)
    port.close()


@in_new_netns
def test_the_port_of_another_bridge() -> None:
    port = open_tap(TAP.port)
    ensure_bridge(TAP)
    ensure_port(TAP)
    other = BridgeLayout("other", TAP.mac, 1410, "tap")
    with pytest.raises(
        CaptureError, match="it is a port of weave; that bridge already has a router"
    ):
        check_name_conflicts(other)
    assert "other" not in links()
    port.close()


@in_new_netns
def test_a_fast_datapath_of_weave_net() -> None:
    add("datapath", kind="veth", peer={"ifname": "x"})
    with pytest.raises(CaptureError, match=r"fast datapath .* start with --adopt"):
        check_name_conflicts(TAP)
    with closing(open_tap(TAP.port)):  # the node has served, so the device is somebody else's
        check_name_conflicts(TAP)


@in_new_netns
def test_an_impossible_mtu_is_the_kernels_refusal() -> None:
    with pytest.raises(NetlinkError, match="configure weave: ") as err:
        ensure_bridge(BridgeLayout("weave", TAP.mac, 70_000, "tap"))
    assert err.value.errno in (errno.EINVAL, errno.ERANGE)
