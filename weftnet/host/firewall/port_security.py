"""Bridge rules that let a container send only with its own addresses. Sans-IO.

On a flat Ethernet, a container that may send raw frames can use another container's address. It can
then divert that container's traffic by ARP, or evade a policy that relies on addresses. With these
rules, a frame from a container's port passes only if its source MAC is the container's own. For ARP
and IPv4, the sender's IP address must be the container's too.

The source 0.0.0.0 is allowed for ARP probes (RFC 5227). It is also allowed for DHCP broadcasts, but
only from a container that has no address. Network policy identifies a pod by its source address, so
a pod could otherwise evade its policy with such broadcasts.

IPv6 addresses are checked (:mod:`weftnet.host.firewall.port_security_ipv6`) if the overlay has an
IPv6 prefix or any container has an IPv6 address. Otherwise, only the source MAC of an IPv6 frame
is checked.

Port security is off by default, because it breaks containers that share an address (VRRP) or that
bridge for others. Ref: docs/protocol/packet-filter.md#bridged-frames.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from weftnet.base.ip import Family
from weftnet.host.firewall import drops, port_sets
from weftnet.host.firewall import port_security_ipv6 as ipv6
from weftnet.host.firewall.expressions import DROP, chain, match, payload
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux import uapi
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import PORT_ADDRESSES, Table

CHAIN: Final = "port-security"
#: This priority puts the chain before everything else that sees bridged
#: frames, including conntrack.
_PRIORITY: Final = -250
_UNSPECIFIED: Final = "0.0.0.0"
_BROADCAST: Final = "255.255.255.255"
_DHCP_SERVER: Final = 67
#: The groups of router solicitations, MLDv2 reports and DHCPv6 requests.
_SETUP_GROUPS: Final = ("ff02::2", "ff02::16", "ff02::1:2")
#: The EtherTypes of 802.1Q and 802.1ad.
_VLAN_TAGS: Final = (uapi.ETH_P_8021Q, uapi.ETH_P_8021AD)
_IIFNAME: Final[Command] = {"meta": {"key": "iifname"}}


def secure(rules: HostRules) -> Table:
    """Return the sets and chains for the table of the family bridge.

    A port whose MAC is not known is not restricted. The sets of ``port_sets`` are left empty.
    """
    sets, first = drops.SETS | port_sets.SETS, list(_rules())
    others = {port_sets.REFUSED: list(_refused())}
    known = {name: port for name, port in sorted(rules.ports.items()) if port.mac}
    if rules.has_prefix or any(port.addresses_in(Family.IPV6) for port in known.values()):
        own = ((name, str(one)) for name, port in known.items() for one in ipv6.own_addresses(port))
        sets[ipv6.ADDRESSES_SET] = PORT_ADDRESSES[Family.IPV6], frozenset(own)
        first.append(ipv6.ENTRY)
        others |= ipv6.chains(known)
    chains = {name: chain(each) for name, each in others.items()}
    return Table(sets=sets, chains={CHAIN: chain(first, "prerouting", _PRIORITY)} | chains)


def _rules() -> Iterator[tuple[str, list[Any]]]:
    yield (
        "frames of other ports",
        [match(_IIFNAME, f"@{port_sets.SECURED}", "!="), {"accept": None}],
    )
    drop = port_sets.REFUSE
    yield "frames of another's MAC", [_not_own(payload("ether", "saddr"), port_sets.MACS), *drop]
    # The kernel skips only one VLAN tag to find the IP header, but a receiver strips any number of
    # tags with VLAN ID 0. Stacked tags would therefore bypass the address checks.
    inner = {"meta": {"key": "protocol"}}
    yield "stacked VLAN tags", [match(inner, {"set": list(_VLAN_TAGS)}), *drop]
    sender = payload("arp", "saddr ether")
    yield "ARP of another's MAC", [_not_own(sender, port_sets.MACS), *drop]
    claimed = payload("arp", "saddr ip")
    yield (
        "ARP of another's address",
        [match(claimed, _UNSPECIFIED, "!="), _not_own(claimed, port_sets.ADDRESSES), *drop],
    )
    source = payload("ip", "saddr")
    yield (
        "who has no address asks for one",
        [
            match(source, _UNSPECIFIED),
            match(_IIFNAME, f"@{port_sets.DHCP}"),
            match(payload("ip", "daddr"), _BROADCAST),
            match(payload("udp", "dport"), _DHCP_SERVER),
            {"accept": None},
        ],
    )
    yield "packets of another's address", [_not_own(source, port_sets.ADDRESSES), *drop]


def _refused() -> Iterator[tuple[str, list[Any]]]:
    """Yield the rules that drop a frame. They do not count what any host sends to set itself up."""
    yield "from no address", [match(payload("ip", "saddr"), _UNSPECIFIED), DROP]
    yield "IPv6 set-up", [match(payload("ip6", "daddr"), {"set": list(_SETUP_GROUPS)}), DROP]
    yield "count for the port", [drops.COUNT]
    yield "drop", [DROP]


def _not_own(field: Command, name: str) -> Command:
    return match({"concat": [_IIFNAME, field]}, f"@{name}", "!=")
