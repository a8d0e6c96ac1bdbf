"""The text output of ``weft status`` and its subcommands, in the format of Weave Net.

Weave Net's lines come first and are reproduced word for word. Weftnet only adds to them: lines such
as Router and Warning, and the attributes after ``mtu=``. Text that other peers chose is escaped.

Ref: docs/reference/scripting.md#status-texts, and the test vectors in tests/vectors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from weftnet.api.views.printable import printable
from weftnet.api.views.report import ipam_summary
from weftnet.base.text import milliseconds
from weftnet.contract import flow_cache
from weftnet.contract.report import DnsEntry, Ipam, Report, Share
from weftnet.contract.status import ConnectionRecord, DirectPath, PeerPath, PeerRecord, RouteKind

#: All connection states, in the order of the summary. Weave Net does not count "waiting".
_STATES: Final = ("established", "pending", "retrying", "failed", "connecting", "waiting")
_RESTARTS_MAX: Final = 3
_ID_SHOWN_LEN: Final = 12


def summary(report: Report) -> str:
    """Return the text of ``GET /status``, which ends in a newline.

    The command adds the blank lines around the text.
    """
    text = _lines(Version=f"{report.version} (version check update disabled)")
    text += "\n" + _router_summary(report)
    for each in report.restarts[-_RESTARTS_MAX:]:
        text += _lines(Restarted=f"{each.time}, {each.subject} {each.reason}")
    text += "".join(_lines(Warning=each.line) for each in report.warning_details)
    if report.ipam:
        text += "\n" + _lines(Service="ipam", **ipam_summary(report))
    if (dns := report.dns) and (server := report.nameserver):
        upstream, address = ", ".join(dns.upstream) or "none", dns.address.replace(",", ", ")
        text += "\n" + _lines(Service="dns", Domain=dns.domain, Upstream=upstream, TTL=dns.ttl)
        text += _lines(Entries=server.names, Address=address or server.no_address)
    return text


def _lines(**values: object) -> str:
    """Return a line of the summary for each value that is not None."""
    shown = (each for each in values.items() if each[1] is not None)
    return "".join(f"{key:>15}: {printable(str(value))}\n" for key, value in shown)


def _router_summary(report: Report) -> str:
    router, cache = report.router, report.flow_cache
    lowest, highest = router.protocol_min_version, router.protocol_max_version
    own, others = (_counts(each) for each in (router.connection_states, router.peer_connections))
    return _lines(
        Service="router",
        Protocol=f"weave {highest}" if lowest == highest else f"weave {lowest}..{highest}",
        Name=f"{router.name}({router.nick})",
        Encryption="enabled" if router.encryption else "disabled",
        PeerDiscovery="enabled" if router.peer_discovery else "disabled",
        Targets=len(router.targets),
        Connections=f"{sum(router.connection_states.values())} ({own})" if own else 0,
        Peers=f"{len(router.peers)}" + (f" (with {others} connections)" if others else ""),
        TrustedSubnets=", ".join(router.trusted_subnets) or "none",
        Router=_router_state(report),
        Members=report.members.summary if report.members else None,
        Paths=_routes(report),
        Floods="limited, except multicast" if router.limits_floods else None,
        Offloads=router.offloads,
        FlowCache=flow_cache.summary(cache) if cache else None,
        DockerDriver=report.docker_driver.summary if report.docker_driver else None,
        Networks=_networks(*report.all_hosts.values()) if report.all_hosts else None,
    )


def _counts(counts: Mapping[str, int], order: tuple[str, ...] = _STATES) -> str:
    """List the counts that are not 0: ``2 established, 1 failed``."""
    return ", ".join(f"{counts[key]} {key}" for key in order if counts.get(key))


def _router_state(report: Report) -> str:
    router, pid = report.router, report.pids["Router"]
    if router.bridge is not None:
        return f"ready (pid {pid}, {router.bridge} by {router.bridge_port})"
    return "not running" if pid is None else f"starting (pid {pid})"


def _routes(report: Report) -> str | None:
    """Count the peers by route, if frames to some peer use a direct path or a relay."""
    counts = Counter[str](each.route for each in report.paths)
    if counts.keys() <= {RouteKind.CONNECTION, RouteKind.UNREACHABLE}:
        return None
    return _counts(counts, tuple(RouteKind)) + (" (thin mesh)" if report.router.thin_mesh else "")


def _networks(networks: int, containers: int) -> str:
    return f"{networks}, with {containers} container{'' if containers == 1 else 's'} on all hosts"


def connections(report: Report) -> str:
    """Return ``GET /status/connections``.

    There is a line for each connection, then for each target without a connection, and then for
    each peer that is not a neighbour.
    """
    relays = {each.name: _via(each) for each in report.paths if each.is_neighbour}
    lines = (_connection(one, relays.get(one.name or "", [])) for one in report.router.connections)
    return "".join((*lines, *(_path(each) for each in report.paths if not each.is_neighbour)))


def paths(report: Report) -> str:
    """Return ``GET /status/paths``: the path to each peer."""
    return "".join(map(_path, report.paths))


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


def peers(report: Report) -> str:
    """Return ``GET /status/peers``: every peer and the connections that it reports."""
    return "".join(_peer(peer) for peer in report.router.peers)


def _peer(peer: PeerRecord) -> str:
    lines = [f"{printable(peer.label)}\n"]
    lines += [
        f"   {_arrow(link.outbound)} {printable(link.address):<21} "
        f"{printable(link.label):<37} "
        f"{'established' if link.established else 'pending'}\n"
        for link in peer.connections
    ]
    return "".join(lines)


def targets(report: Report) -> str:
    """Return ``GET /status/targets``: the configured peers, as the user wrote them."""
    return "".join(f"{printable(target)}\n" for target in report.router.targets)


def ipam(report: Report) -> str | None:
    """Return ``GET /status/ipam``: each peer's share; None when addresses are not allocated."""
    if not (report.ipam and report.allocator):
        return None
    if not report.allocator.peers:
        return f"{report.ipam.range} is not initialised yet: {report.allocator.status}\n"
    shares = {each.name: each for each in report.allocator.peers}
    for each in report.router.peers:
        shares.setdefault(each.name, Share(each.name, each.nick, 0, reachable=True, self=False))
    return "".join(_share(each, report.ipam) for each in shares.values())


def _share(share: Share, known: Ipam) -> str:
    percent = 100 * share.num_ips / known.range_num_ips
    note = "" if share.reachable else "- unreachable!"
    if share.self:
        note = f"({known.active_ips} active)"
    who = printable(share.label)
    # As in Weave Net, a line without a note ends in a space.
    return f"{who:<37} {share.num_ips:>8} IPs ({percent:04.1f}% of total) {note}\n"


def dns_entries(report: Report) -> list[DnsEntry] | None:
    """Return the entries of both families that are not deleted; None if DNS is off."""
    if not (dns := report.dns):
        return None
    living = (each for each in (*dns.entries, *(dns.entries6 or ())) if not each.tombstone)
    return sorted(living, key=lambda each: (each.hostname.lower(), each.origin, each.container_id))


def dns(report: Report) -> str | None:
    """Return ``GET /status/dns``, a line for each name; None if DNS is off."""
    if not report.dns:
        return None
    domain, entries = f".{report.dns.domain}", dns_entries(report) or ()
    width = max((15, *(len(each.address) for each in entries)))
    return "".join(
        f"{each.hostname.removesuffix(domain):<12} {each.address:<{width}} "
        f"{each.container_id[:_ID_SHOWN_LEN]:>12} {each.origin}\n"
        for each in entries
    )


def _arrow(outbound: bool) -> str:
    return "->" if outbound else "<-"
