"""Tests of how the ports of a real bridge that lead to other bridges or LANs are tracked."""

from __future__ import annotations

from unittest.mock import patch

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.lans import bridge_ports
from weftnet.host.lans.bridge_ports import BridgePorts, Role
from weftnet.linux.link_events import LinkEvents, changes
from weftnet.linux.links import Link, find_link_of
from weftnet.linux.rtnetlink import RouteSocket

HOST = """
ip link add weave type bridge; ip link set weave up
ip tuntap add vethwe-bridge mode tap; ip link set vethwe-bridge master weave
ip link add vethwepl1 type veth peer name c1; ip link set vethwepl1 master weave
ip link add eth1 type veth peer name e1; ip link set eth1 master weave
ip tuntap add vm0 mode tap; ip link set vm0 master weave
ip link add mv0 link weave type macvlan
ip link add lan type bridge; ip link set lan up
"""


def roles(ports: BridgePorts) -> dict[str, Role]:
    return {port.name: port.role for port in ports.ports.values()}


@in_new_netns
def test_ports_are_classified_and_tracked() -> None:
    sh(HOST)
    ports = BridgePorts("weave")
    ports.refresh(None)
    first = {"eth1": Role.UPLINK, "vm0": Role.GUEST}
    assert roles(ports) == first
    assert list(ports.stacked.values()) == ["mv0"]
    with LinkEvents() as events:

        def follow() -> set[int] | None:
            concerned = ports.concerned(changes(events.read() or ()))
            ports.refresh(concerned)
            return concerned

        sh("ip link set vethwepl1 up; ip link add other type bridge; ip link set lo mtu 9000")
        assert follow() == set(), "none of these matters"
        join_bridges("weave", "lan")
        sh("ip link add mv1 link weave type macvlan; ip link del vm0")
        assert follow()
        assert roles(ports) == {"eth1": Role.UPLINK, "vethwebllan": Role.JOIN}
        assert sorted(ports.stacked.values()) == ["mv0", "mv1"]
        (cable,) = (port for port in ports.ports.values() if port.role is Role.JOIN)
        assert (cable.other, cable.through) == ("lan", True)
        sh("ip link set eth1 nomaster; bridge link set dev vethwebglan state 1")
        follow()
        assert roles(ports) == {"vethwebllan": Role.JOIN}
        assert not ports.ports[cable.index].through
        sh("ip link del weave; ip link add weave type bridge")
        assert follow() is None
        assert (ports.ports, ports.stacked) == ({}, {})


@in_new_netns
def test_a_listening_port_stays_listening() -> None:
    """Whatever else changes on the bridge."""
    sh(HOST)
    join_bridges("weave", "lan")
    ports = BridgePorts("weave")
    ports.refresh(None)
    (cable,) = (port for port in ports.ports.values() if port.role is Role.JOIN)
    ports.set_forwarding(cable, False)
    sh("ip link set eth1 up; ip link set e1 up; ip link set vethwebllan mtu 1400")
    ports.refresh(None)
    assert not ports.ports[cable.index].forwards
    assert "state listening" in sh("bridge link show dev vethwebllan")
    ports.set_forwarding(cable, True)
    assert "state forwarding" in sh("bridge link show dev vethwebllan")


@in_new_netns
def test_readers_see_all_ports_during_a_refresh() -> None:
    """The packet filter is made from them at any moment; one that was left out would stay open."""
    sh(HOST)
    join_bridges("weave", "lan")
    ports = BridgePorts("weave")
    ports.refresh(None)
    everything = (ports.snapshot(), roles(ports))
    seen = []

    def read_link(host: RouteSocket, index: int) -> Link | None:
        seen.append((ports.snapshot(), roles(ports)))
        return find_link_of(host, index)

    with patch.object(bridge_ports, "find_link_of", read_link):
        ports.refresh(None)
        ports.refresh(set(ports.ports))
    assert len(seen) > 2 * len(ports.ports)
    assert all(each == everything for each in seen)


@in_new_netns
def test_a_veth_pair_that_gets_its_bridge_later_is_reread() -> None:
    sh(HOST)
    join_bridges("weave", "lan")
    sh("ip link set vethwebglan nomaster")
    ports = BridgePorts("weave")
    ports.refresh(None)
    before = ports.snapshot()
    sh("ip link set vethwebglan master lan")
    ports.refresh(None)
    assert ports.snapshot() != before
