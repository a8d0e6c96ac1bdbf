"""Lists the statements of nftables, iptables and ebtables that treat all packets of a flow alike.

The result of such a *stateless* statement is the same for each packet of an established flow, or
changes only slowly, and the flow cache can repeat what it does to a packet. Any statement that is
not listed here is a *per-packet* statement (:mod:`weftnet.host.firewall.per_packet`). Sans-IO.

Ref: ``man 5 libnftables-json``, iptables-extensions(8), ebtables-legacy(8).
"""

# ruff: noqa: SIM905 - as lists, the names would take a line each

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

#: Matches and targets of iptables and ebtables.
EXTENSIONS: Final = frozenset(
    """802_3 addrtype ah among arp cgroup cluster comment connlabel connlimit connmark conntrack
    dccp devgroup dscp dst esp eui64 frag hbh helper hl icmp icmp6 ip ip6 ipcomp iprange ipv6header
    ipvs logical mac mark mark_m mh multiport osf owner physdev pkttype policy realm rpfilter rt
    sctp set socket srh state stp tcp tcpmss time tos ttl udp vlan
    ACCEPT CHECKSUM CLASSIFY CONNMARK CONNSECMARK CONTINUE CT DNPT DROP DSCP HL HMARK IDLETIMER LED
    MARK NOTRACK REJECT RETURN SECMARK SET SNPT TCPMSS TOS TPROXY TTL
    arpreply dnat redirect snat""".split()
)
#: The kernel's names of the expressions of nftables.
EXPRESSIONS: Final = EXTENSIONS | frozenset(
    """bitwise byteorder cmp counter ct dynset exthdr fib flow_offload hash immediate last lookup
    masq meta nat notrack objref payload range redir reject target tproxy tunnel xfrm""".split()
)
#: Keys of nft's JSON that are stateless whatever their content is.
_STATEMENTS: Final = frozenset(
    """accept comment continue counter dnat drop exthdr fib flow goto ipsec jump last masquerade
    notrack osf prefix range redirect reject return rt secmark snat socket tproxy""".split()
) | {"ct count", "ct expectation", "ct helper", "ct timeout"}
#: Keys of nft's JSON that are stateless if their content is.
_CONTAINERS: Final = frozenset(
    """& << >> ^ | concat data elem expires expr jhash key left mangle map match meter mod name
    offset op right seed set size stmt timeout val value vmap""".split()
)
#: The keys of ``meta`` and ``ct``, and the fields of headers.
_FIELDS: Final = frozenset(
    """cgroup code daddr day direction dport dscp ecn event flowlabel frag-off hdrlength helper
    hoplimit hour ibrname iif iifgroup iifname iifkind iiftype ipsec l3proto l4proto label mark
    nexthdr nfproto obrname oif oifgroup oifname oifkind oiftype pkttype priority proto-dst
    proto-src protocol rtclassid saddr secmark skgid skuid sport state status time ttl type version
    zone""".split()
) | {"ip saddr", "ip daddr", "ip6 saddr", "ip6 daddr"}
#: The flow cache forwards no packet with one of these headers.
_OTHER_HEADERS: Final = ("ah", "arp", "dccp", "esp", "icmp", "icmpv6", "igmp", "sctp", "vlan")


def per_packet_names(part: Any) -> Iterator[str]:
    """Yield the name of everything in a part of nft's JSON that is not stateless.

    Each named set is yielded too, as ``@NAME``, since its elements may have statements.
    """
    match part:
        case str() if part.startswith("@"):
            yield part
        case list():
            for each in part:
                yield from per_packet_names(each)
        case dict():
            for key, content in part.items():
                yield from _names(key, content)


def _names(key: str, content: Any) -> Iterator[str]:
    match key, content:
        case "payload", {"protocol": str(header), "field": str(name)}:
            if name not in _FIELDS and header not in _OTHER_HEADERS:
                yield f"{header} {name}"
        case "meta" | "ct", {"key": str(name)}:
            if name not in _FIELDS:
                yield f"{key} {name}"
        case "xt", {"name": str(name)}:
            if name not in EXTENSIONS:
                yield name
        case "tcp option", {"name": "maxseg"}:  # Only a SYN has this option.
            pass
        case _ if key in _CONTAINERS:
            yield from per_packet_names(content)
        case _ if key not in _STATEMENTS:
            yield key
