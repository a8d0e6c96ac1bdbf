"""Conversion of a node's state into the records that the web UI shows.

Text that other peers have chosen, such as nicknames, has its unprintable characters escaped here.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import own_connections, peer_paths
from weftnet.api.views.printable import printable
from weftnet.api.views.warnings import warnings
from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import split_host_port
from weftnet.base.names import PeerName
from weftnet.containers.records import Attachment
from weftnet.contract import flow_cache
from weftnet.contract.ipc import ForwarderReport
from weftnet.contract.members import MemberRecord, MemberRole
from weftnet.contract.status import ConnectionRecord, DirectPath, PeerPath, PeerRecord, RouteKind
from weftnet.ipam.status import IpamStatus
from weftnet.policy.watch.fair_log import fair_selection
from weftnet.policy.watch.records import ClusterDenials, Denial
from weftnet.ui.formatting import short_id, shortened
from weftnet.ui.layout import DETAILED_MAX
from weftnet.ui.overview import (
    Addresses,
    Container,
    DenialList,
    DenialRow,
    Host,
    Overview,
    Piece,
    Record,
    State,
    Traffic,
    slow_from,
)
from weftnet.ui.page import Query

_OVERLAYS: Final = {
    "fastdp": "the kernel (fastdp)",
    "sleeve": "the router (sleeve)",
    "tcp": "the router, over TCP (tcp)",
}
_STATES: Final = {RouteKind.RELAYED: State.RELAYED, RouteKind.IDLE: State.IDLE}
#: Maximum number of other peers for which the diagram checks for missing connections.
_GAPS_PEERS_MAX: Final = 64
#: Maximum number of DNS names that a search lists.
_RECORDS_MAX: Final = 50
#: Maximum number of other hosts for which the diagram draws every connection of a full mesh.
_ALL_LINKS_MAX: Final = 5

_Pairs = frozenset[tuple[str, str]]

_DENIALS_MAX: Final = 50
_RELEASE_LEN: Final = 24


def overview(
    view: NodeView,
    attached: Iterable[Attachment] | None,
    traffic: Mapping[str, Traffic],
    chosen: str = "",
    find: str = "",
) -> Overview:
    """Return the records for one response.

    ``traffic`` has each neighbour's traffic by its peer name, and each container's traffic by the
    host end of its veth; see :func:`counts`. ``chosen`` is the key of the host whose connections
    are drawn in a large network. ``find`` is the text to search for in DNS names.
    """
    members = _members(view)
    hosts = list(_with_addresses(_hosts(view, traffic, members), view))
    listed = {host.key for host in hosts}
    links, gaps = _links(view, chosen)
    return Overview(
        version=view.version,
        ready=view.is_ready,
        hosts=tuple(hosts),
        links=links,
        gaps=gaps,
        records=_records(view, find),
        warnings=tuple(
            replace(each, text=printable(each.text), remedy=printable(each.remedy))
            for each in warnings(view)
        ),
        addresses=None if view.ipam is None else _addresses(view.ipam.status, view.plan),
        containers=None
        if attached is None
        else tuple(_container(each, traffic) for each in attached),
        members=view.members.summary if view.members else "",
        former=tuple(
            Host(name, _nick(name, each.current_nick), State.FORMER, member=each)
            for name, each in members.items()
            if name not in listed
        ),
    )


def _members(view: NodeView) -> dict[str, MemberRecord]:
    """Return one member record per peer name. For a host that has rejoined, it is the new one."""
    found: dict[str, MemberRecord] = {}
    rank = {role: index for index, role in enumerate(MemberRole)}
    for each in sorted(view.members.members if view.members else (), key=lambda m: -rank[m.role]):
        found[each.name] = replace(
            each,
            nick_name=printable(each.nick_name),
            signer=printable(each.signer),
            renamed_to=printable(each.renamed_to),
        )
    return found


def counts(
    view: NodeView,
    attached: Iterable[Attachment] | None,
    interfaces: Mapping[str, tuple[int, int]],
) -> dict[str, tuple[int, int]]:
    """Return the bytes that each neighbour and container has sent and received.

    ``interfaces`` has the bytes that each interface of this host has sent and received. The host
    end of a container's veth receives what the container sends, so its two counters are swapped.
    Bytes that the flow cache delivers to a container bypass the host end, so they are added.
    """
    found = {
        each.peer.hex(":"): (each.rx_bytes, each.tx_bytes)
        for each in ((*view.report.forwarders, *view.report.paths) if view.report else ())
    }
    cache = view.report.flow_cache if view.report else None
    delivered = cache.delivered_bytes if cache else {}
    for each in attached or ():
        if each.host_ifname in interfaces:
            sent, received = interfaces[each.host_ifname]
            found[each.host_ifname] = received, sent + delivered.get(each.host_ifname, 0)
    return found


# Hosts ------------------------------------------------------------------------------------------


def _hosts(
    view: NodeView, traffic: Mapping[str, Traffic], members: Mapping[str, MemberRecord]
) -> list[Host]:
    """Return each host that this node knows or tries to connect to, with this node first."""
    own = own_connections(view)
    found = {host.key: host for host in (_here(view), *_peers(view, own, traffic))}
    for name, nick in _absent(view, members):
        if PeerName.parse(name) not in view.clients:
            found.setdefault(name, Host(name, _nick(name, nick), State.UNREACHABLE))
    remembered = {str(name): address for name, address in view.membership.remembered.items()}
    likely = {each.likely_name: printable(each.address) for each in own if each.likely_name}
    hosts = [
        replace(
            host,
            address=host.address or likely.get(name) or remembered.get(name, ""),
            member=members.get(name),
        )
        for name, host in found.items()
    ]
    keys = (*found, *map(str, view.clients))
    hosts += _unreached(own, {*(host.address for host in hosts), *map(remembered.get, keys)})
    # Show no ports, because the port of an inbound connection is ephemeral.
    return [replace(host, address=split_host_port(host.address)[0]) for host in hosts]


def _here(view: NodeView) -> Host:
    addresses, closed = (view.host.exposed, view.host.closed) if view.host else ((), ())
    kinds = {"Exposed as": [one for one in addresses if one not in closed], "Gateway": closed}
    path = [(kind, ", ".join(listed)) for kind, listed in kinds.items() if listed]
    if cache := flow_cache.record(view.report):
        path.append(("Flow cache", printable(flow_cache.summary(cache))))
    if view.restarts:
        last = view.restarts[-1]
        path.append(("Last restart", printable(f"{last.time}, {last.subject} {last.reason}")))
    return Host(
        view.snapshot.name.hex(":"),
        printable(view.snapshot.nick),
        State.HERE,
        _own_address(view),
        path=tuple(path),
        release=view.version,
        encryption="enabled" if view.membership.encryption else "none",
    )


def _peers(
    view: NodeView, own: Sequence[ConnectionRecord], traffic: Mapping[str, Traffic]
) -> Iterator[Host]:
    """Yield the other peers of the mesh, each with the path that frames take to it."""
    connections = {each.name: each for each in own}
    slow_ms = slow_from(each.rtt_ms for each in own if each.rtt_ms)
    reports = {each.peer.hex(":"): each for each in (view.report.forwarders if view.report else ())}
    paths = {each.name: each for each in peer_paths(view)}
    for peer in view.membership.peers:
        if (peer_path := paths.get(peer.name)) is None:
            continue
        connection, report = connections.get(peer.name), reports.get(peer.name)
        host = Host(peer.name, _nick(peer.name, peer.nick), State.PENDING)
        if peer_path.path is not None and (connection is None or connection.state != "established"):
            host = _neighbour(peer_path.path, peer, State.DIRECT, slow_ms)
        elif peer_path.via is not None and peer_path.path is None:
            host = replace(
                host,
                state=_STATES[peer_path.route],
                address=printable(connection.address) if connection else "",
                degraded=_why_relayed(report) if connection else "",
                via=peer_path.via,
                via_name=_nick(peer_path.via, peer_path.via_nick or ""),
                encryption="hop by hop" if view.membership.encryption else "none",
            )
        elif connection is not None and report is not None and report.silent:
            host = _neighbour(connection, peer, State.SILENT, slow_ms)
            host = replace(host, degraded=_why_relayed(report), rtt_ms=None, slow=False)
        elif connection is not None:
            state = State.CONNECTED if connection.state == "established" else State.PENDING
            host = _neighbour(connection, peer, state, slow_ms)
        yield replace(
            host,
            path=(*_describe(peer_path), *host.path),
            traffic=traffic.get(host.key),
            is_silent=report is not None and report.silent and host.state is not State.DIRECT,
            release=shortened(printable(view.membership.releases.get(peer.peer, "")), _RELEASE_LEN),
        )


def _why_relayed(report: ForwarderReport | None) -> str:
    """Return why frames to a neighbour are relayed instead of using its connection."""
    if report is not None and report.silent:
        return "UDP to it has stopped"
    if report is not None and report.lossy:
        return "its connection loses many packets"
    return "UDP to it does not get through"


def _describe(peer_path: PeerPath) -> Iterator[tuple[str, str]]:
    """Yield labelled facts about the direct path or the relay to a peer, if it has either."""
    if peer_path.path is not None:
        yield "Direct path", "through a NAT" if peer_path.path.nat else "to the host's own address"
    if peer_path.via is not None:
        yield "Relayed by", _nick(peer_path.via, peer_path.via_nick or "")
        if not peer_path.is_neighbour:
            yield "Why", printable(peer_path.reason or "")


def _own_address(view: NodeView) -> str:
    """Return the underlay address and port at which the first neighbour sees this host."""
    here = view.snapshot.name.hex(":")
    links = (link for peer in view.membership.peers for link in peer.connections)
    return next((printable(link.address) for link in links if link.name == here), "")


def _neighbour(
    link: ConnectionRecord | DirectPath, peer: PeerRecord, state: State, slow_ms: float
) -> Host:
    cache = "used" if link.cached else link.not_cached and f"not used: {link.not_cached}"
    is_trusted = isinstance(link, ConnectionRecord) and link.trusted
    facts = {
        "Packet loss": None if link.loss is None else f"{100 * link.loss:.0f} %",
        "Frames forwarded by": _OVERLAYS.get(link.overlay or "", link.overlay),
        "Reason": link.not_fast,
        "Flow cache": cache,
        "Largest packet": f"{link.mtu:,} bytes" if link.mtu else None,
    }
    return Host(
        key=peer.name,
        name=_nick(peer.name, peer.nick),
        state=state,
        address=printable(link.address),
        degraded=printable(link.degraded or ""),
        rtt_ms=link.rtt_ms,
        slow=(link.rtt_ms or 0) >= slow_ms,
        path=tuple((name, printable(value)) for name, value in facts.items() if value),
        encryption="none, trusted subnet" if is_trusted else printable(link.cipher or ""),
    )


def _absent(view: NodeView, members: Mapping[str, MemberRecord]) -> Iterator[tuple[str, str]]:
    """Yield name and nickname of each unreachable owner of addresses, and of each valid member.

    The web UI shows these hosts even while they are not in the mesh.
    """
    for share in view.ipam.status.shares if view.ipam else ():
        if not share.reachable:
            member = members.get(name := str(share.peer))
            yield name, share.nick or (member.current_nick if member else "")
    for name, each in members.items():
        if each.role not in (MemberRole.REVOKED, MemberRole.LAPSED):
            yield name, each.current_nick


def _unreached(own: Iterable[ConnectionRecord], known: set[str | None]) -> Iterator[Host]:
    """Yield a host for each target that has no connection and whose address is not ``known``."""
    for each in own:
        address = printable(each.address)
        if each.name is None and address not in known:
            state = State.UNREACHABLE if each.error else State.PENDING
            yield Host(address, address, state, address, degraded=printable(each.error or ""))


def _nick(name: str, nick: str) -> str:
    return printable(nick) or name


def _links(view: NodeView, chosen: str) -> tuple[_Pairs, _Pairs]:
    """Return the connections between other hosts that are worth drawing, and the missing ones."""
    here = view.snapshot.name.hex(":")
    others = [peer for peer in view.membership.peers if peer.name != here]
    of_chosen = _pairs((peer for peer in others if peer.name == chosen), here)
    if len(others) > _GAPS_PEERS_MAX or view.membership.is_thin:
        return of_chosen, frozenset()
    present = _pairs(others, here)
    possible = itertools.combinations(sorted(peer.name for peer in others), 2)
    missing = frozenset(possible) - present
    if len(missing) < len(present):
        drawn = present if len(others) <= _ALL_LINKS_MAX else of_chosen
        return drawn, missing if len(missing) <= len(others) else frozenset()
    return present if len(others) <= DETAILED_MAX else of_chosen, frozenset()


def _pairs(peers: Iterable[PeerRecord], here: str) -> _Pairs:
    ends = (
        (peer.name, link.name)
        for peer in peers
        for link in peer.connections
        if link.established and link.name != here
    )
    return frozenset((min(pair), max(pair)) for pair in ends)


def _records(view: NodeView, find: str) -> tuple[Record, ...]:
    """Return the first DNS names of the whole network whose name or address contains ``find``."""
    if not find or view.names is None:
        return ()
    records = (
        Record(
            printable(name.hostname.removesuffix(".")),
            name.address,
            str(PeerName.from_int(name.origin)),
        )
        for name, state in view.names.entries()
        if not state.tombstone
    )
    text = find.casefold()
    found = (each for each in records if text in each.name.casefold() or text in each.address)
    return tuple(itertools.islice(found, _RECORDS_MAX))


# Addresses and containers -----------------------------------------------------------------------


def _with_addresses(hosts: Iterable[Host], view: NodeView) -> Iterator[Host]:
    owned: dict[str, int] = {}
    used: dict[str, int] = {}
    for entry in view.ipam.status.entries if view.ipam else ():
        key = str(entry.peer)
        owned[key] = owned.get(key, 0) + entry.size
        used[key] = used.get(key, 0) + entry.size - entry.free
    for host in hosts:
        yield replace(host, owned=owned.get(host.key, 0), used=used.get(host.key, 0))


def _addresses(known: IpamStatus, plan: AddressPlan) -> Addresses:
    pieces = [
        Piece(entry.token, entry.size, str(entry.peer), entry.size - entry.free)
        for entry in sorted(known.entries, key=lambda entry: entry.token)
    ]
    return Addresses(
        " and ".join(map(str, plan.networks(IPv4Network(tuple(known.range))))),
        known.range_num_ips,
        known.text.replace(known.state.value, known.state.fact),
        tuple(pieces),
        waiting=len(known.pending_allocates),
        plan=plan,
    )


def _container(each: Attachment, traffic: Mapping[str, Traffic]) -> Container:
    return Container(
        ident=each.container,
        name=printable(each.label) or short_id(each.container),
        interface=each.ifname,
        addresses=tuple(map(str, each.addresses)),
        traffic=traffic.get(each.host_ifname),
    )


# Denials ----------------------------------------------------------------------------------------


def denial_list(found: ClusterDenials, query: Query) -> DenialList:
    """Return the latest denials that match the search, newest first.

    The rows are shared fairly among tenants (usually the senders' namespaces), so that one tenant
    cannot crowd out the others.
    """
    matching = [
        each
        for each in reversed(found.denials)
        if query.matches(each.node, *each.ends, each.service, each.verdict, each.reason)
    ]
    shown = sorted(fair_selection(matching, _DENIALS_MAX), key=attrgetter("time_s"), reverse=True)
    return DenialList(
        tuple(map(_denial_row, shown)),
        len(found.denials),
        found.nodes - len(found.missing),
        tuple(found.gaps()),
    )


def _denial_row(denial: Denial) -> DenialRow:
    source, destination = denial.ends
    return DenialRow(
        denial.number,
        time.strftime("%H:%M:%S", time.gmtime(denial.time_s)),
        *(denial.node, source, destination, denial.service, denial.verdict),
        printable(denial.reason),
        denial.audited,
    )
