"""Tests of the kernel settings of the node's interfaces, on a real kernel.

They also cover the removal of what the host accepted before the settings were applied.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.advertisement import PREFIX, TRACES, advertise
from tests.native.namespace import in_new_netns
from weftnet.capture import bridge
from weftnet.capture.bridge import BridgeLayout, ensure_bridge, ensure_pair, ensure_port
from weftnet.linux.devices import PACKET_END

LAYOUT = BridgeLayout("weave", "7a:9f:eb:b6:0c:6e", 1410, "packet")
OWN_ADDRESSES = ("2001:db8:1::1/64", "2001:db8:2::1/64 valid_lft 900 preferred_lft 900")


def sh(command: str) -> str:
    return subprocess.run(
        ["/bin/sh", "-ec", command], capture_output=True, text=True, check=True, timeout=30
    ).stdout


def sysctl(path: str) -> str:
    return Path("/proc/sys/net", path).read_text(encoding="ascii").strip()


@in_new_netns
def test_neighbours_and_advertisements() -> None:
    ensure_pair(LAYOUT)
    ensure_bridge(LAYOUT)
    ensure_port(LAYOUT)
    for interface in ("weave", PACKET_END):
        for family in ("ipv4", "ipv6"):
            assert sysctl(f"{family}/neigh/{interface}/base_reachable_time_ms") == "5000"
            assert sysctl(f"{family}/neigh/{interface}/delay_first_probe_time") == "2"
            assert sysctl(f"{family}/neigh/{interface}/ucast_solicit") == "1"
            assert sysctl(f"{family}/conf/{interface}/accept_redirects") == "0"
        assert sysctl(f"ipv6/conf/{interface}/accept_ra") == "0"


@in_new_netns
def test_what_the_host_has_accepted_is_removed() -> None:
    sh("echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad")
    ensure_bridge(LAYOUT)
    sh("ip link add c1 type veth peer name p1; ip link set p1 master weave up; ip link set c1 up")
    sh("echo 0 > /proc/sys/net/ipv6/conf/c1/accept_ra")
    for address in OWN_ADDRESSES:
        sh(f"ip addr add {address} dev weave")
    before = sh("ip -6 -o addr show dev weave | cut -d' ' -f7; ip -6 route show | cut -d' ' -f1-5")
    advertise("c1")
    assert sh(TRACES) == "", "refused from the start"
    sh("echo 2 > /proc/sys/net/ipv6/conf/weave/accept_ra")
    advertise("c1")
    assert "default" in sh(TRACES)
    assert PREFIX in sh("ip -6 addr show dev weave") + sh(TRACES)
    assert sysctl("ipv6/conf/weave/mtu") == "1300"
    assert ensure_bridge(LAYOUT) == ["weave: accept_ra 0"]
    assert sh(TRACES) == ""
    assert before == sh(
        "ip -6 -o addr show dev weave | cut -d' ' -f7; ip -6 route show | cut -d' ' -f1-5"
    )
    assert (sysctl("ipv6/conf/weave/mtu"), sysctl("ipv6/conf/weave/hop_limit")) == ("1410", "64")
    assert ensure_bridge(LAYOUT) == []


@in_new_netns
def test_a_missing_setting_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bridge, "NEIGHBOUR_TIMING", (("no_such_setting", "1"),))
    assert ensure_bridge(LAYOUT) == ["bridge created"]
