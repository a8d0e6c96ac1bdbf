"""The text output of ``weft status`` and its subcommands, in the format of Weave Net.

Weave Net's lines come first and are reproduced word for word. Weftnet only adds to them: lines such
as Router and Warning, and the attributes after ``mtu=``. Text that other peers chose is escaped.

Ref: docs/reference/scripting.md#status-texts, and the test vectors in tests/vectors.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from weftnet.api.node_view import KnownNetworks, NodeView
from weftnet.api.views.connections import (
    count_routes,
    count_states,
    own_connections,
    peer_paths,
    peer_states,
)
from weftnet.api.views.printable import printable
from weftnet.api.views.report import ipv6_fields
from weftnet.api.views.warnings import warnings
from weftnet.base.address_plan import AddressPlan
from weftnet.base.names import format_peer
from weftnet.base.text import milliseconds
from weftnet.contract import flow_cache, offloads
from weftnet.contract.status import ConnectionRecord, DirectPath, PeerPath, PeerRecord, RouteKind
from weftnet.ipam.status import IpamStatus, PeerShare
from weftnet.nameserver.status import NamesView

_RESTARTS_MAX: Final = 3


def _line(key: str, value: object) -> str:
    return f"{key:>15}: {value}\n"


def summary(view: NodeView) -> str:
    """Return the text of ``GET /status``, which ends in a newline.

    The command adds the blank lines around the text.
    """
    member = view.membership
    lowest, highest = member.protocol
    protocol = f"weave {highest}" if lowest == highest else f"weave {lowest}..{highest}"
    states = count_states(each.state for each in member.connections)
    name = f"{view.snapshot.name.hex(':')}({printable(view.snapshot.nick)})"
    cache = flow_cache.record(view.report)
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
        + (_line("Members", view.members.summary) if view.members else "")
        + _paths_summary(view)
        + (_line("Floods", "limited, except multicast") if view.limits_floods else "")
        + (_line("Offloads", offloads.summary(view.report)) if view.report else "")
        + (_line("FlowCache", printable(flow_cache.summary(cache))) if cache else "")
        + (_line("DockerDriver", view.docker.summary) if view.docker else "")
        + (_line("Networks", _networks(view.networks)) if view.networks else "")
        + _restarts(view)
        + "".join(_line("Warning", printable(warning.line)) for warning in warnings(view))
        + (_ipam_summary(view.ipam.status, view.plan) if view.ipam is not None else "")
        + (_names_summary(view.names) if view.names is not None else "")
    )


def _restarts(view: NodeView) -> str:
    """Return a line for each of the last restarts."""
    return "".join(
        _line("Restarted", printable(f"{each.time}, {each.subject} {each.reason}"))
        for each in view.restarts[-_RESTARTS_MAX:]
    )


def _networks(known: KnownNetworks) -> str:
    networks, containers = known.counts().values()
    return f"{networks}, with {containers} container{'' if containers == 1 else 's'} on all hosts"


def _paths_summary(view: NodeView) -> str:
    """Return the line "Paths" if frames to some peer use a direct path or a relay; else ""."""
    counts = count_routes(view)
    others = counts[RouteKind.DIRECT] + counts[RouteKind.RELAYED] + counts[RouteKind.IDLE]
    if not others:
        return ""
    text = ", ".join(f"{count} {route}" for route, count in counts.items() if count)
    return _line("Paths", f"{text} (thin mesh)" if view.membership.is_thin else text)


def _ipam_summary(known: IpamStatus, plan: AddressPlan) -> str:
    return (
        "\n"
        + _line("Service", "ipam")
        + _line("Status", known.text)
        + (_line("Votes", printable(known.paxos.text)) if known.paxos and known.paxos.text else "")
        + _line("Range", known.range)
        + _line("DefaultSubnet", known.default_subnet)
        + "".join(_line(*each) for each in ipv6_fields(known, plan).items())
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
    return f" (with {count_states(states)} connections)" if states else ""


def _router(view: NodeView) -> str:
    if view.ready is not None:
        return f"ready (pid {view.router_pid}, {view.ready.bridge} by {view.ready.interface})"
    return "not running" if view.router_pid is None else f"starting (pid {view.router_pid})"


def connections(view: NodeView) -> str:
    """Return ``GET /status/connections``.

    There is a line for each connection, then for each target without a connection, and then for
    each peer that is not a neighbour.
    """
    paths_to_peers = peer_paths(view)
    relays = {each.name: _via(each) for each in paths_to_peers if each.is_neighbour}
    lines = (_connection(each, relays.get(each.name or "", [])) for each in own_connections(view))
    return "".join((*lines, *(_path(each) for each in paths_to_peers if not each.is_neighbour)))


def paths(view: NodeView) -> str:
    """Return ``GET /status/paths``: the path to each peer."""
    return "".join(map(_path, peer_paths(view)))


def _via(each: PeerPath) -> list[str]:
    return [printable(f"via={each.via}({each.via_nick})")] if each.via else []


def _path(each: PeerPath) -> str:
    peer = printable(each.label)
    if (path := each.path) is None:
        arrow = "<>" if each.route is RouteKind.CONNECTION else ".."
        words = [peer, *_via(each), *([f"reason={_quoted(each.reason)}"] if each.reason else [])]
        return f"{arrow} {'-':<21} {each.route:<11} {' '.join(words)}\n"
    attributes = [*(["nat=true"] if path.nat else []), *_attributes(path)]
    head = f"<> {path.address:<21} {each.route:<11} {path.overlay:<6} {peer}"
    return f"{head} {' '.join(attributes)}\n"


def _connection(each: ConnectionRecord, via: list[str]) -> str:
    head = f"{_arrow(each.outbound)} {printable(each.address):<21} {each.state:<11}"
    # As in Weave Net, a line without attributes ends in a space.
    return f"{head} {printable(each.info)} {' '.join([*_attributes(each), *via])}\n"


def _attributes(each: ConnectionRecord | DirectPath) -> Iterator[str]:
    if each.encrypted:
        yield "encrypted=true"
    if each.mtu:
        yield f"mtu={each.mtu}"
    if each.cipher not in (None, "none"):
        yield f"cipher={each.cipher}"
    if each.key_renewal is False:
        yield f"key-renewal=false key-age={each.key_age_s}s"
    if each.rtt_ms:
        yield f"rtt={milliseconds(each.rtt_ms)}ms"
    if each.ack_ms:
        yield f"ack-time={milliseconds(each.ack_ms)}ms"
    if each.cached is not None:
        yield f"not-cached={_quoted(each.not_cached)}" if each.not_cached else "cached=true"
    if each.degraded and each.loss:  # A stray loss must not change a healthy connection's line.
        yield f"loss={each.loss:.0%}"
    if each.degraded:
        yield f"degraded={_quoted(each.degraded)}"
    if each.not_fast:
        yield f"not-fastdp={_quoted(each.not_fast)}"
    if isinstance(each, ConnectionRecord) and each.not_trusted:
        yield f"not-trusted={_quoted(each.not_trusted)}"


def _quoted(text: str) -> str:
    said = printable(text).replace('"', "'")
    return f'"{said}"'


def peers(view: NodeView) -> str:
    """Return ``GET /status/peers``: every peer and the connections that it reports."""
    return "".join(_peer(peer) for peer in view.membership.peers)


def _peer(peer: PeerRecord) -> str:
    lines = [f"{printable(peer.label)}\n"]
    lines += [
        f"   {_arrow(link.outbound)} {printable(link.address):<21} "
        f"{printable(link.label):<37} "
        f"{'established' if link.established else 'pending'}\n"
        for link in peer.connections
    ]
    return "".join(lines)


def targets(view: NodeView) -> str:
    """Return ``GET /status/targets``: the configured peers, as the user wrote them."""
    return "".join(f"{printable(target)}\n" for target in view.membership.targets)


def ipam(view: NodeView) -> str | None:
    """Return ``GET /status/ipam``: each peer's share; None when addresses are not allocated."""
    if view.ipam is None:
        return None
    known = view.ipam.status
    if not known.shares:
        return f"{known.range} is not initialised yet: {known.text}\n"
    owners = {share.peer for share in known.shares}
    others = [
        PeerShare(each.peer, each.nick, 0, reachable=True, is_ourself=False)
        for each in view.membership.peers
        if each.peer not in owners
    ]
    return "".join(_share(share, known) for share in (*known.shares, *others))


def _share(share: PeerShare, known: IpamStatus) -> str:
    percent = 100 * share.ip_count / known.range_num_ips
    note = ""
    if share.is_ourself:
        note = f"({known.active_ips} active)"
    elif not share.reachable:
        note = "- unreachable!"
    who = format_peer(share.peer, printable(share.nick))
    # As in Weave Net, a line without a note ends in a space.
    return f"{who:<37} {share.ip_count:>8} IPs ({percent:04.1f}% of total) {note}\n"


def _arrow(outbound: bool) -> str:
    return "->" if outbound else "<-"
