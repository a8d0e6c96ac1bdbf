"""The rules that forward published ports of the host to containers. Sans-IO.

:mod:`.ruleset` puts them into the chains of the node's tables, and :mod:`.publisher` maintains the
sysctl and the conntrack entries that they need.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network
from typing import Any, Final

from weftnet.base.ip import Address, Family, Network, join_host_port
from weftnet.host.firewall.expressions import (
    DNATED,
    ESTABLISHED,
    MASQUERADE,
    PACKET_MARK,
    RETURN,
    TO_HOST,
    Rules,
    daddr,
    dport,
    match,
    meta,
    payload,
    saddr,
)
from weftnet.host.firewall.gateway import Gateway
from weftnet.host.firewall.outbound import Outbound
from weftnet.host.firewall.ports import Published, Reach

_LOOPBACK: Final[dict[Family, Network]] = {
    Family.IPV4: IPv4Network("127.0.0.0/8"),
    Family.IPV6: IPv6Network("::1/128"),
}


def in_family(published: Iterable[Published], family: Family) -> list[Published]:
    """List the published ports whose addresses are all of one family, each once."""
    return [
        each
        for each in dict.fromkeys(published)
        if Family.of(each.address) is Family.of(each.host_ip or each.address) is family
    ]


def destination_nat(published: list[Published], family: Family, hook: str) -> Rules:
    """Yield the rules that translate published ports.

    As with Docker, a port is translated only while the host has its address. Another host may have
    that address, as with keepalived.

    A port that is published on 127.0.0.1 is translated only for the host's own connections. A
    packet from ::1 cannot leave the host, so connections to ::1 are not translated. They are
    refused, and clients then try IPv4 at once. A port that is published on ::1 itself serves the
    clients that choose another source, as Kubernetes' conformance test does.
    """
    for each in published:
        if each.reach is Reach.FROM_HOST and hook != "output":
            continue
        with_loopback = hook == "output" and each.has_loopback
        any_address = [TO_HOST] if with_loopback else [TO_HOST, daddr(_LOOPBACK[family], "!=")]
        host_ip = None if each.host_ip is None or each.host_ip.is_unspecified else each.host_ip
        is_local = [] if each.reach is Reach.FROM_HOST else [TO_HOST]
        if host_ip is not None and host_ip.is_loopback and not with_loopback:
            if hook != "output" or each.reach is not Reach.ALL:
                continue
            is_local = [saddr(_LOOPBACK[family], "!=")]
        first, last = each.host_port, each.host_ports[-1]
        target: dict[str, Any] = {"addr": str(each.address)}
        if each.count == 1:
            target["port"] = each.port
        elif each.port != first:
            pairs = [[port, port - first + each.port] for port in each.host_ports]
            key = payload(each.protocol, "dport")
            target["port"] = {"map": {"key": key, "data": {"set": pairs}}}
        outside = join_host_port(str(each.host_ip or "*"), first)
        yield (
            f"{each.protocol} {outside} to {join_host_port(str(each.address), each.port)}",
            [
                dport(each.protocol, first if each.count == 1 else {"range": [first, last]}),
                *(any_address if host_ip is None else [daddr(host_ip), *is_local]),
                {"dnat": target},
            ],
        )


def source_nat(
    published: list[Published], family: Family, outbound: Outbound, gateway: Gateway | None
) -> Rules:
    """Yield the source NAT that makes the replies of published ports return through this host.

    A client keeps its source address if the replies return through this host anyway. They do if the
    container's default route leads through this host, and the client is neither a container nor
    127.0.0.1.
    """
    near = (_LOOPBACK[family], *outbound.with_address, *outbound.subnets)
    from_outside = [saddr(network, "!=") for network in near]
    if gateway:
        from_outside += [gateway.not_from_named]
    targets = {each.address: each.keeps_source for each in published}
    # Always masquerade a proxy's connections. Their source is in the subnet of the container's
    # other interface, so the replies would otherwise leave by that interface.
    original_daddr = {"ct": {"key": f"{family.nft} daddr", "dir": "original"}}
    not_proxied = {
        each.address: [match(original_daddr, str(each.host_ip), "!=")]
        for each in published
        if each.reach is Reach.FROM_HOST
    }
    for address, keeps_source in targets.items():
        translated = [daddr(address), DNATED]
        if keeps_source:
            direct = not_proxied.get(address, [])
            yield f"clients of {address}", [*translated, *from_outside, *direct, RETURN]
        masquerade = gateway.masquerade_to(address) if gateway else MASQUERADE
        if masquerade == MASQUERADE:
            masquerade = outbound.masquerade_to(address)
        yield f"masquerade clients of {address}", [*translated, masquerade]


def protect_loopback(bridge: str, family: Family) -> Rules:
    """Yield the rules that keep containers from 127.0.0.0/8, which route_localnet would allow."""
    out_of = meta("iifname", bridge)
    yield "to loopback", [out_of, daddr(_LOOPBACK[family]), {"drop": None}]
    yield "from loopback", [out_of, saddr(_LOOPBACK[family]), {"drop": None}]


def protect_proxied(addresses: Iterable[Address | None]) -> Rules:
    """Yield the rules that let only the host reach the container addresses that a proxy uses.

    Docker before version 28 lets other machines on the LAN route to these addresses. Such traffic
    would bypass the operator's firewall rules. Those rules name the container's overlay address,
    because ``docker inspect`` shows no other.
    """
    for address in dict.fromkeys(filter(None, addresses)):
        yield f"only the host reaches {address}", [daddr(address), {"drop": None}]


def swap_mark(addresses: Iterable[Address], old: int, new: int) -> Rules:
    """Yield rules that change the mark ``old`` to ``new`` on new connections to published ports.

    The node's accept rules in the operator's chains do not match a DNAT connection that has a mark,
    so the operator's default policy applies to it. Any mark has that effect, so a mark that the
    operator has set is left unchanged.
    """
    yield "replies", [ESTABLISHED, RETURN]
    for address in dict.fromkeys(addresses):
        change = [match(PACKET_MARK, old), {"mangle": {"key": PACKET_MARK, "value": new}}]
        yield f"ports of {address}", [daddr(address), DNATED, *change]
