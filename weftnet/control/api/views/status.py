"""Status texts in the form that operators know.

Source of truth: docs/protocol/node.md#status-texts, vectors.
Weave Net's lines come first, word for word; ours (Router, Warning, attributes behind ``mtu=``)
only add to them. Text that other routers chose is escaped.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from weftnet.base import offloads
from weftnet.base.names import format_peer
from weftnet.base.overlays import FAST
from weftnet.control.api.views.connections import (
    OwnConnection,
    count_states,
    forwarders_by_peer,
    own_connections,
    peer_states,
)
from weftnet.control.api.views.printable import printable
from weftnet.control.node import NodeView, PeerView
from weftnet.ipam.address import format_address
from weftnet.ipam.status import IpamStatus, PeerShare
from weftnet.nameserver.status import NamesView

#: The MTU of a bridge with Weave Net's fast datapath (docs/protocol/node.md#mtu).
FAST_MTU: Final = 1376
#: Most routers that are away and have a warning each.
_LOST_MAX: Final = 3


def _line(key: str, value: object) -> str:
    return f"{key:>15}: {value}\n"


def summary(view: NodeView) -> str:
    """Return the text of ``GET /status``, which ends in a newline.

    The command adds the blank lines around the text.
    """
    member = view.membership
    protocol = "none (static peers)"
    if member.protocol is not None:
        lowest, highest = member.protocol
        protocol = f"weave {highest}" if lowest == highest else f"weave {lowest}..{highest}"
    states = count_states(each.state for each in member.connections)
    name = f"{view.snapshot.name.hex(':')}({printable(view.snapshot.nick)})"
    return (
        _line("Version", f"{view.version} (version check update disabled)")
        + "\n"
        + _line("Service", "router")
        + _line("Protocol", protocol)
        + _line("Name", name)
        + _line("Encryption", _enabled(member.encryption))
        + _line("PeerDiscovery", _enabled(member.discovery))
        + _line("Targets", len(member.targets))
        + _line("Connections", f"{len(member.connections)}" + (f" ({states})" if states else ""))
        + _line("Peers", f"{len(member.peers)}{_peer_connections(view)}")
        + _line("TrustedSubnets", ", ".join(member.trusted_subnets) or "none")
        + _line("Router", _router(view))
        + (_line("Offloads", offloads.summary(view.report)) if view.report else "")
        + "".join(_line("Warning", printable(warning)) for warning in warnings(view))
        + (_ipam_summary(view.ipam.status) if view.ipam is not None else "")
        + (_names_summary(view.names) if view.names is not None else "")
    )


def warnings(view: NodeView) -> list[str]:
    """Return the sentences that an operator should read."""
    found = [*view.membership.warnings, *_narrow_peers(view)]
    if view.ipam is not None:
        if view.ipam.trouble is not None:
            found.append(f"addresses cannot be recorded: {view.ipam.trouble}")
        found += (*view.ipam.status.conflicts, *view.ipam.status.stuck)
        found += _lost_owners(view.ipam.status)
        found += (
            f"containers have {format_address(one.addr)} as their gateway, but this host no longer "
            "has that address: run 'weft expose'"
            for one in view.ipam.gateways
        )
    if view.host is not None:
        found += (_with_nicks(warning, view) for warning in view.host.warnings)
    if view.containers is not None:
        found += view.containers.warnings
    if view.names is not None:
        found += (_with_nicks(warning, view) for warning in view.names.warnings)
    return found


def _with_nicks(text: str, view: NodeView) -> str:
    """Add nicknames to the peers that a text calls by their names alone."""
    for peer in view.membership.peers:
        text = text.replace(str(peer.name), format_peer(peer.name, peer.nick))
    return text


def _narrow_peers(view: NodeView) -> Iterator[str]:
    """Warn of peers whose bridge, unless configured otherwise, takes less than this node sends."""
    forwarders = forwarders_by_peer(view.report)
    told = {peer for peer, each in forwarders.items() if each.overlay == FAST}  # by heartbeats
    fast = [
        format_peer(each.peer, each.nick)
        for each in view.membership.connections
        if each.fast and each.peer is not None and each.peer.octets not in told
    ]
    if fast and view.ready is not None and view.ready.mtu > FAST_MTU:
        yield (
            f"{', '.join(fast)}: with Weave's fast datapath a bridge takes packets of {FAST_MTU} "
            f"bytes unless configured otherwise, and loses longer ones; this node sends up to "
            f"{view.ready.mtu}; launch with --mtu {FAST_MTU}"
        )


def _ipam_summary(known: IpamStatus) -> str:
    return (
        "\n"
        + _line("Service", "ipam")
        + _line("Status", known.text)
        + (_line("Votes", printable(known.paxos.text)) if known.paxos and known.paxos.text else "")
        + _line("Range", known.range)
        + _line("DefaultSubnet", known.default_subnet)
    )


def _names_summary(known: NamesView) -> str:
    return (
        "\n"
        + _line("Service", "dns")
        + _line("Domain", known.domain)
        + _line("Upstream", ", ".join(known.upstream) or "none")
        + _line("TTL", known.ttl)
        + _line("Entries", known.living)
        + _line("Address", ", ".join(known.addresses) or known.no_address)
    )


def _enabled(yes: bool) -> str:
    return "enabled" if yes else "disabled"


def _peer_connections(view: NodeView) -> str:
    states = peer_states(view)
    if view.membership.protocol is None and states:
        return f" (with {len(states)} static connections)"
    return f" (with {count_states(states)} connections)" if states else ""


def _router(view: NodeView) -> str:
    if view.ready is not None:
        return f"ready (pid {view.router_pid}, {view.ready.bridge} by {view.ready.interface})"
    return "not running" if view.router_pid is None else f"starting (pid {view.router_pid})"


def connections(view: NodeView) -> str:
    """Return ``GET /status/connections``: a line per connection, and per target without one."""
    return "".join(_connection(each) for each in own_connections(view))


def _connection(each: OwnConnection) -> str:
    head = f"{_arrow(each.view.outbound)} {printable(each.view.address):<21} {each.view.state:<11}"
    # Weave Net's lines without attributes end in a space, too
    return f"{head} {printable(each.info)} {' '.join(_attributes(each))}\n"


def _attributes(each: OwnConnection) -> Iterator[str]:
    if each.is_target:
        return
    if each.view.sealed:
        yield "encrypted=true"
    if each.mtu:
        yield f"mtu={each.mtu}"
    if each.cipher != "none":
        yield f"cipher={each.cipher}"
    if each.rtt_us:
        rtt_ms = each.rtt_us / 1000
        yield f"rtt={rtt_ms:.1f}ms" if rtt_ms >= 0.1 else f"rtt={rtt_ms:.2f}ms"
    if each.degraded:
        said = printable(each.degraded).replace('"', "'")
        yield f'degraded="{said}"'
    if each.not_fast:
        said = printable(each.not_fast).replace('"', "'")
        yield f'not-fastdp="{said}"'


def peers(view: NodeView) -> str:
    """Return ``GET /status/peers``: every peer and the connections that it reports."""
    return "".join(_peer(peer) for peer in view.membership.peers)


def _peer(peer: PeerView) -> str:
    lines = [f"{format_peer(peer.name, printable(peer.nick))}\n"]
    lines += [
        f"   {_arrow(link.outbound)} {printable(link.address):<21} "
        f"{format_peer(link.name, printable(link.nick)):<37} "
        f"{'established' if link.established else 'pending'}\n"
        for link in peer.connections
    ]
    return "".join(lines)


def targets(view: NodeView) -> str:
    """Return ``GET /status/targets``: the peers that the user wants, as given."""
    return "".join(f"{printable(target)}\n" for target in view.membership.targets)


def ipam(view: NodeView) -> str | None:
    """Return ``GET /status/ipam``: each peer's share; None when addresses are not allocated."""
    if view.ipam is None:
        return None
    known = view.ipam.status
    if not known.shares:
        return f"{known.range} is not divided yet: {known.text}\n"
    owners = {share.peer for share in known.shares}
    others = [
        PeerShare(each.name, each.nick, 0, reachable=True, is_ourself=False)
        for each in view.membership.peers
        if each.name not in owners
    ]
    return "".join(_share(share, known) for share in (*known.shares, *others))


def _lost_owners(known: IpamStatus) -> Iterator[str]:
    """Warn of routers that are away and own addresses, with the remedy."""
    lost = [share for share in known.shares if not share.reachable]
    for share in lost[:_LOST_MAX]:
        who = format_peer(share.peer, share.nick)
        yield (
            f"{who} is away and owns {share.ip_count} addresses, which nobody gives out meanwhile; "
            f"if it never comes back, run 'weft rmpeer {share.peer}'"
        )
    if len(lost) > _LOST_MAX:
        yield f"{len(lost) - _LOST_MAX} more owners of addresses are away: weft status ipam"


def _share(share: PeerShare, known: IpamStatus) -> str:
    percent = 100 * share.ip_count / known.range_num_ips
    note = ""
    if share.is_ourself:
        note = f"({known.active_ips} active)"
    elif not share.reachable:
        note = "- unreachable!"
    who = format_peer(share.peer, printable(share.nick))
    # Weave Net's lines without a note end in a space, too
    return f"{who:<37} {share.ip_count:>8} IPs ({percent:04.1f}% of total) {note}\n"


def _arrow(outbound: bool) -> str:
    return "->" if outbound else "<-"
