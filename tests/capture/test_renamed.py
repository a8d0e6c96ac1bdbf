"""Tests that a bridge or port that was renamed while no router ran gets its name back."""

from __future__ import annotations

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.capture.bridge import BridgeLayout, check_name_conflicts, ensure_bridge, ensure_port
from weftnet.capture.renamed import restore_names
from weftnet.capture.tap import open_tap

LAYOUT = BridgeLayout("weave", "7a:9f:eb:b6:0c:6e", 1410, "tap")
NAMES = (LAYOUT.bridge, LAYOUT.port)


def make() -> None:
    open_tap(LAYOUT.port).close()
    ensure_bridge(LAYOUT)
    ensure_port(LAYOUT)
    sh("ip link add c1 type veth peer name p1; ip link set p1 master weave up")


@in_new_netns
def test_renamed_devices_keep_their_ports() -> None:
    make()
    sh("ip link set weave down name other up; ip link set vethwe-bridge down name another up")
    assert restore_names(NAMES) == ["other renamed to weave", "another renamed to vethwe-bridge"]
    assert "p1" in sh("ip -br link show master weave")
    check_name_conflicts(LAYOUT)
    assert restore_names(NAMES) == []


@in_new_netns
def test_a_name_that_is_taken_again_is_left_alone() -> None:
    make()
    sh("ip link set weave down name other up; ip link add weave type bridge")
    assert restore_names(NAMES) == []


@in_new_netns
def test_an_alias_of_the_users_stays() -> None:
    sh("ip link add weave type bridge; ip link set weave alias mine")
    ensure_bridge(LAYOUT)
    assert "alias mine" in sh("ip link show weave")
