"""Warnings about IPv6: peers with another prefix or none, and peers that need IPv4."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from weftnet.base.ip import Family
from weftnet.base.names import PeerName, format_peer
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.interface import Mesh

#: Most hosts that a warning names, and most prefixes that get a warning.
_SHOWN_MAX: Final = 3
_OPTION: Final = "--ipalloc-range6"


def other_prefixes(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning for each prefix of peers that is not ours, the most common ones first."""
    if (own := mesh.own_info()) is None:
        return
    by_prefix: dict[str, list[PeerName]] = {}
    for name, info in sorted(mesh.peer_infos().items()):
        if info.prefix != own.prefix:
            by_prefix.setdefault(info.prefix, []).append(name)
    for prefix, names in sorted(by_prefix.items(), key=lambda each: -len(each[1]))[:_SHOWN_MAX]:
        nicks = (getattr(mesh.peers.get(name), "nick", "") for name in names)
        who = _some(list(map(format_peer, names, nicks)))
        who += " has" if len(names) == 1 else " have"
        if not prefix:
            code = WarningCode.IPV6_PREFIX_MISSING
            text = f"{who} no IPv6 prefix yet, so containers there get no IPv6 address"
            remedy = f"add {_OPTION} {own.prefix} on every node"
        elif not own.prefix:
            code = WarningCode.IPV6_PREFIX_MISSING
            text = f"{who} the IPv6 prefix {prefix}, and this host has none yet"
            remedy = f"add {_OPTION} {prefix} on every node"
        else:
            code = WarningCode.IPV6_PREFIX_MISMATCH
            text = f"{who} the IPv6 prefix {prefix}, but this host has {own.prefix}"
            remedy = f"give every node the same {_OPTION}"
        yield NodeWarning(code, text, remedy, prefix)


def no_relay(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning if this host lacks IPv4, peers need it, and no peer has both families."""
    own = mesh.own_info()
    if own is None or own.families != {Family.IPV6}:
        return
    hosts = list(dict.fromkeys(map(host_of, mesh.needing_other_family())))
    if hosts and not any(info.families == set(Family) for info in mesh.peer_infos().values()):
        yield NodeWarning(
            WarningCode.NO_IPV4_RELAY,
            f"this host has only IPv6, and no host with both families relays to {_some(hosts)}",
            "run 'weft connect' with the IPv6 address of an updated host that has IPv4, too",
        )


def _some(texts: Sequence[str]) -> str:
    more = f" and {len(texts) - _SHOWN_MAX} more" if len(texts) > _SHOWN_MAX else ""
    return ", ".join(texts[:_SHOWN_MAX]) + more
