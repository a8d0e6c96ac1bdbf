"""Scenarios that take over from Weave Net and roll back, with real Open vSwitch and IPsec keys.

    python -m tests.kernel.take_over

The program runs on a separate host. Whole nodes start too slowly on the guest kernel, so it calls
the individual steps of a node instead.
"""

from __future__ import annotations

import anyio

from tests import weave_host
from tests.weave_host import run
from weftnet.capture.adopt import adopt
from weftnet.capture.bridge import BridgeLayout, check_name_conflicts
from weftnet.capture.fast_path_check import no_vxlan
from weftnet.capture.vxlan import ensure_vxlan, remove_vxlan
from weftnet.control import reset
from weftnet.host.files import HostFiles
from weftnet.linux.devices import index_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.migration import leftovers
from weftnet.migration.hand_back import fit_containers, make_datapath

MAC = "ce:01:00:00:00:01"
LAYOUT = BridgeLayout("weave", MAC, 1438, "tap")


def default_mode() -> None:
    run("ip", "link", "add", "weave", "address", MAC, "type", "bridge")
    weave_host.add_fast_datapath()
    weave_host.add_ipsec("iptables-legacy", keys=True)
    assert no_vxlan(6783, 6784) == ""  # control checks while Weave Net's datapath has the port
    adopt(LAYOUT)
    check_name_conflicts(LAYOUT)
    with RouteSocket() as host:
        ensure_vxlan(host, 6784)
        remove_vxlan(host, "vethwe-vx6784")
    anyio.run(leftovers.remove_ipsec, "weave")
    assert run("ip", "xfrm", "state") == run("ip", "xfrm", "policy") == ""


def roll_back() -> None:
    assert weave_host.refusal(no_fastdp=False)
    assert make_datapath()
    assert fit_containers("weave", HostFiles(), None, fast=True) == []
    assert weave_host.refusal(no_fastdp=False) == ""
    weave_host.run("ip", "link", "delete", "weave")
    reset._remove_links("weave", reset.Keep.NOTHING)  # this kernel has no nftables for the rest
    assert not index_of("datapath")


def datapath_as_bridge() -> None:
    """As with Weave Net's --no-bridged-fastdp."""
    run("ip", "link", "add", "vethwepl1", "type", "veth", "peer", "name", "inner")
    weave_host.add_datapath("weave", "vethwepl1")
    run("ip", "link", "set", "weave", "address", MAC)
    run("ip", "address", "add", "10.32.0.1/12", "dev", "weave")
    adopt(LAYOUT)
    check_name_conflicts(LAYOUT)
    assert "master weave" in run("ip", "link", "show", "vethwepl1")
    shown = run("ip", "address", "show", "weave")
    assert MAC in shown
    assert "10.32.0.1/12" in shown
    assert not index_of("vxlan-6784")


if __name__ == "__main__":
    default_mode()
    roll_back()
    datapath_as_bridge()
