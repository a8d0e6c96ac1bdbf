"""Tests that port security drops frames whose source address does not belong to their port."""

from __future__ import annotations

from ipaddress import IPv4Interface

from tests.host.firewall.tables import filled_table
from tests.native.namespace import in_new_netns
from tests.policy.kernel import transact
from tests.policy.wire import Probe, RealPodBridge, Station, packet
from weftnet.host.firewall import drops
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules

OWN, OTHER, NONE, ALL = "10.32.0.1", "10.32.0.2", "0.0.0.0", "255.255.255.255"
PORTS = {
    "pod": Port("0a:00:00:00:01:01", (IPv4Interface(f"{OWN}/12"),)),
    "client": Port("0a:00:00:00:01:02"),
}


def passes(wire: RealPodBridge, port: str, source: str, target: str = ALL, tags: str = "") -> bool:
    """Return whether a broadcast frame with a datagram to port 67 reaches another port."""
    datagram = packet(Probe(Station(source, port), Station(target, ""), "UDP", 67), 1)
    head = bytes.fromhex(f"ffffffffffff {PORTS[port].mac.replace(':', '')} {tags} 0800")
    arrived = wire.exchange([(port, head + datagram)])["server"]
    return any(each.endswith(datagram) for each in arrived)


@in_new_netns
def test_only_a_port_without_an_address_may_send_dhcp_from_the_zero_address() -> None:
    with RealPodBridge([*PORTS, "server"]) as wire:
        assert passes(wire, "pod", NONE)
        transact(filled_table(HostRules(port_security=True, ports=PORTS)))
        assert passes(wire, "pod", OWN)
        assert not passes(wire, "pod", NONE)
        assert passes(wire, "client", NONE)
        assert not passes(wire, "client", NONE, OTHER)
        assert not passes(wire, "client", OWN)
        names = {name: name for name in PORTS}
        assert drops.read("weave", names).port_security == {"client": 1}, "DHCP is no offence"


@in_new_netns
def test_vlan_tags_hide_no_source_address() -> None:
    stacks = ["81000000", "81000000 81000000", "88a80000 81000000", "81000000 88a80000"]
    with RealPodBridge([*PORTS, "server"]) as wire:
        assert all(passes(wire, "pod", OTHER, tags=each) for each in stacks)
        transact(filled_table(HostRules(port_security=True, ports=PORTS)))
        assert passes(wire, "pod", OWN, tags=stacks[0])
        assert not [each for each in stacks if passes(wire, "pod", OTHER, tags=each)]
