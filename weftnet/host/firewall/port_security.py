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
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall import drops
from weftnet.host.firewall import port_security_ipv6 as ipv6
from weftnet.host.firewall.expressions import (
    DROP,
    IIFNAME,
    Rules,
    chain,
    match,
    payload,
)
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux import uapi
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import (
    EMPTY,
    PORT_ADDRESSES,
    PORT_MACS,
    PORTS,
    Element,
    Set,
    Table,
)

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
_SECURED, _MACS, _ADDRESSES, _DHCP = "secured", "own-macs", "own-addresses", "dhcp-clients"
_SETS: Final[dict[str, Set]] = {
    _SECURED: (PORTS, EMPTY),
    _MACS: (PORT_MACS, EMPTY),
    _ADDRESSES: (PORT_ADDRESSES[Family.IPV4], EMPTY),
    _DHCP: (PORTS, EMPTY),
}
#: The ports with an IPv6 address. No table has this set; only its size matters.
WITH_IPV6: Final = "with-ipv6"


def elements_of(name: str, port: Port) -> Iterator[tuple[str, Element]]:
    """Yield a port's elements with their sets. A port whose MAC is unknown is not restricted."""
    if not port.mac:
        return
    yield _SECURED, name
    yield _MACS, (name, port.mac)
    for each in port.addresses:
        yield (_ADDRESSES, (name, str(each.ip))) if each.version == 4 else (WITH_IPV6, name)
    if not port.addresses:
        yield _DHCP, name


def secure(rules: HostRules) -> Table:
    """Return the sets and chains for the table of the family bridge.

    The sets of :func:`elements_of` are left empty.
    """
    sets, first = drops.SETS | _SETS, list(_rules())
    others = {drops.REFUSED: list(_refused())}
    known = {name: port for name, port in sorted(rules.ports.items()) if port.mac}
    if rules.has_prefix or any(port.addresses_in(Family.IPV6) for port in known.values()):
        own = ((name, str(one)) for name, port in known.items() for one in ipv6.own_addresses(port))
        sets[ipv6.ADDRESSES_SET] = PORT_ADDRESSES[Family.IPV6], frozenset(own)
        first.append(ipv6.ENTRY)
        others |= ipv6.chains(known)
    chains = {name: chain(each) for name, each in others.items()}
    return Table(sets=sets, chains={CHAIN: chain(first, "prerouting", _PRIORITY)} | chains)


def _rules() -> Rules:
    yield (
        "frames of other ports",
        [match(IIFNAME, f"@{_SECURED}", "!="), {"accept": None}],
    )
    drop = drops.REFUSE
    yield "frames of another's MAC", [_not_own(payload("ether", "saddr"), _MACS), *drop]
    # The kernel skips only one VLAN tag to find the IP header, but a receiver strips any number of
    # tags with VLAN ID 0. Stacked tags would therefore bypass the address checks.
    inner = {"meta": {"key": "protocol"}}
    yield "stacked VLAN tags", [match(inner, {"set": list(_VLAN_TAGS)}), *drop]
    sender = payload("arp", "saddr ether")
    yield "ARP of another's MAC", [_not_own(sender, _MACS), *drop]
    claimed = payload("arp", "saddr ip")
    yield (
        "ARP of another's address",
        [match(claimed, _UNSPECIFIED, "!="), _not_own(claimed, _ADDRESSES), *drop],
    )
    source = payload("ip", "saddr")
    yield (
        "who has no address asks for one",
        [
            match(source, _UNSPECIFIED),
            match(IIFNAME, f"@{_DHCP}"),
            match(payload("ip", "daddr"), _BROADCAST),
            match(payload("udp", "dport"), _DHCP_SERVER),
            {"accept": None},
        ],
    )
    yield "packets of another's address", [_not_own(source, _ADDRESSES), *drop]


def _refused() -> Rules:
    """Yield the rules that drop a frame. They do not count what any host sends to set itself up."""
    yield "from no address", [match(payload("ip", "saddr"), _UNSPECIFIED), DROP]
    yield "IPv6 set-up", [match(payload("ip6", "daddr"), {"set": list(_SETUP_GROUPS)}), DROP]
    yield "count for the port", [drops.COUNT]
    yield "drop", [DROP]


def _not_own(field: Command, name: str) -> Command:
    return match({"concat": [IIFNAME, field]}, f"@{name}", "!=")
