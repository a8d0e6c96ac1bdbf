"""Renders the web UI as HTML. The page works without scripts, and ``page.js`` keeps it current."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Final
from urllib.parse import urlencode

import msgspec

from weftnet.base.ip import split_host_port
from weftnet.contract.members import KEY_SHOWN_LEN
from weftnet.ui.findings import findings
from weftnet.ui.formatting import count, latency, natural, rate, short_id
from weftnet.ui.layout import NARROW_WIDTH, WIDTH
from weftnet.ui.markup import Element, add, html, new
from weftnet.ui.mesh_map import Focus, draw_mesh
from weftnet.ui.overview import (
    Container,
    DenialList,
    Host,
    Level,
    NetworkList,
    Overview,
    State,
    Traffic,
)
from weftnet.ui.range_bar import HEIGHT as RANGE_HEIGHT
from weftnet.ui.range_bar import draw_range, is_worth_drawing, summary

_COMMAND: Final = re.compile(r"'((?:weft|docker|podman|sysctl|modprobe|ip) [^']+)'")
#: The pictures' own margins, which the page does not need.
_MARGIN: Final = 12
_HOSTS_SHOWN: Final = 6
_FORMER_SHOWN: Final = 100
_MEMBER_COLUMNS: Final = ("Role", "Key")
_PATH_COLUMNS: Final = ("Latency", "Sends", "Receives", "Addresses in use", "Address")
_CONTAINER_COLUMNS: Final = ("Container", "Addresses", "Sends", "Receives", "Interface", "ID")
_DENIAL_COLUMNS: Final = (
    "Time (UTC)",
    "Node",
    "Source",
    "Destination",
    "Port",
    "Verdict",
    "Reason",
)


class Query(msgspec.Struct, frozen=True):
    """The parameters of a request for the page.

    ``chosen`` is the key of the selected host, and ``find`` is the search text. Each may be "".
    ``narrow`` is true if ``page.js`` has found that the screen is as narrow as a phone's.
    """

    chosen: str = ""
    find: str = ""
    narrow: bool = False

    def link(self, key: str) -> str:
        """Return the URL of this page with the host ``key`` selected."""
        asked = {name: text for name, text in (("host", key), ("find", self.find)) if text}
        return f"/ui?{urlencode(asked)}" if asked else "/ui"

    def matches(self, *texts: str) -> bool:
        """Return whether any of ``texts`` contains the search text, ignoring case."""
        return any(self.find.casefold() in text.casefold() for text in texts)


def page(
    view: Overview,
    query: Query,
    changes: Iterable[tuple[str, str]] = (),
    denials: DenialList | None = None,
    networks: NetworkList | None = None,
) -> str:
    """Return the page as HTML. ``changes`` are pairs of time and sentence, newest first."""
    hosts = [host for host in view.hosts if query.matches(*_search_texts(host))]
    containers = [
        one for one in view.containers or () if query.matches(one.name, one.ident, *one.addresses)
    ]
    root = new("html", lang="en")
    _add_head(root, view)
    body = add(root, "body")
    _add_top(body, view, query)
    main = add(body, "main", id="main")
    _add_findings(main, view)
    found = frozenset(host.key for host in hosts) if query.find else None
    if found is not None and containers:
        found |= {view.here.key}
    if found is not None:
        found |= {record.host for record in view.records}
        found |= {one.host for one in networks.endpoints} if networks else set()
    _add_map(main, view, query, Focus(query.chosen, found))
    _add_chosen(main, view, query)
    _add_changes(main, changes)
    if denials is not None:
        _add_denials(main, denials)
    if view.records:
        _add_records(main, view, query)
    if networks is not None:
        _add_networks(main, networks, query)
        _add_endpoints(main, networks, query)
    if view.containers is not None:
        _add_containers(main, view.containers, containers)
    _add_hosts(main, view, query, hosts)
    return html(root)


def _search_texts(host: Host) -> Iterator[str]:
    yield from (host.name, host.former_name, host.key, host.address, host.release)
    if host.member is not None:
        yield from (host.member.key, host.member.role)


def _add_head(root: Element, view: Overview) -> None:
    head = add(root, "head")
    add(head, "meta", charset="utf-8")
    add(head, "meta", name="viewport", content="width=device-width, initial-scale=1")
    add(head, "meta", name="color-scheme", content="light dark")
    add(head, "title", f"{view.here.name}: {', '.join(text for _, text in _facts(view))}")
    add(head, "link", rel="icon", href="/ui/icon.svg")
    add(head, "link", rel="stylesheet", href="/ui/picture.css")
    add(head, "link", rel="stylesheet", href="/ui/page.css")
    add(head, "script", type="module", src="/ui/page.js")


def _facts(view: Overview) -> Iterator[tuple[str, str]]:
    """Yield pairs of level and short text that summarise the state of the network."""
    yield ("good", "ready") if view.ready else ("bad", "not ready")
    yield "", count(len(view.hosts), "host")
    unreachable = sum(host.state is State.UNREACHABLE for host in view.hosts)
    slow = sum(host.slow for host in view.hosts)
    degraded = sum(host.is_direct and bool(host.degraded) for host in view.hosts)
    relayed = sum(host.state is State.RELAYED and bool(host.degraded) for host in view.hosts)
    if len(releases := {host.release for host in view.hosts} - {""}) > 1:
        yield "", count(len(releases), "release")
    if direct := sum(host.state is State.DIRECT for host in view.hosts):
        yield "", count(direct, "direct path")
    if unreachable:
        yield "bad", f"{unreachable} unreachable"
    if slow:
        yield "warn", f"{slow} slow"
    if degraded:
        yield "warn", f"{degraded} degraded"
    if relayed:
        yield "warn", f"{relayed} relayed"
    for state in (State.SILENT, State.PENDING):
        if number := sum(host.state is state for host in view.hosts):
            yield "warn", f"{number} {state}"
    if view.range_level is not Level.GOOD:
        yield view.range_level.value, count(view.free(), "free address", "free addresses")


def _add_top(body: Element, view: Overview, query: Query) -> None:
    top = add(body, "header", id="top")
    heading = add(top, "h1", view.here.name)
    add(heading, "small", f" Weftnet {view.version}")
    facts = add(top, "ul", class_="facts", aria_label="Summary")
    for level, text in _facts(view):
        add(facts, "li", text, class_=level or None)
    search = add(top, "form", role="search", action="/ui")
    if query.chosen:
        add(search, "input", type="hidden", name="host", value=query.chosen)
    add(
        *(search, "input"),
        type="search",
        id="find",
        name="find",
        value=query.find,
        placeholder="Find a host, address or container",
        aria_label="Find a host, address or container",
        aria_keyshortcuts="/",
        autocomplete="off",
    )
    add(top, "p", "A snapshot. Reload the page to update it.", id="live", role="status")


def _section(main: Element, name: str, title: str) -> Element:
    section = add(main, "section", id=name, aria_labelledby=f"{name}-title")
    add(section, "h2", title, id=f"{name}-title")
    return section


def _add_findings(main: Element, view: Overview) -> None:
    found = findings(view)
    section = _section(main, "attention", "Needs attention")
    if not found:
        add(section, "p", "Nothing. All is well.", class_="quiet")
        return
    items = add(section, "ul", class_="findings")
    for each in found:
        item = add(items, "li", class_=each.level.value)
        _add_sentence(item, f"{each.text} ")
        if each.code:
            add(item, "small", each.code, title="The manual explains the warning under this code")


def _add_sentence(parent: Element, text: str) -> None:
    """Add a text, and render each quoted command in it as ``<code>`` without the quotes."""
    pieces = _COMMAND.split(text)
    parent.text = pieces[0]
    for command, tail in zip(pieces[1::2], pieces[2::2], strict=True):
        add(parent, "code", command).tail = tail


def _add_map(main: Element, view: Overview, query: Query, focus: Focus) -> None:
    section = _section(main, "map", "Network")
    frame = add(section, "div", id="frame", class_="narrow" if query.narrow else None)
    width = (NARROW_WIDTH if query.narrow else WIDTH) - 2 * _MARGIN
    picture = add(frame, "svg", class_="picture", role="group", aria_labelledby="map-title")
    height = draw_mesh(picture, view, focus, query.link, narrow=query.narrow)
    picture.set("viewBox", f"{_MARGIN} 0 {width:g} {height:g}")
    if view.addresses is not None and is_worth_drawing(view):
        bar = add(
            *(frame, "svg"),
            class_="picture",
            role="img",
            aria_label=f"Addresses {view.addresses.range}: {summary(view)}",
            viewBox=f"{_MARGIN} 0 {width:g} {RANGE_HEIGHT:g}",
        )
        draw_range(bar, view, query.chosen, narrow=query.narrow)
        if query.narrow:
            add(section, "p", summary(view), class_="quiet")
    elif view.addresses is not None and view.addresses.pieces:
        add(section, "p", f"{view.addresses.range}: {summary(view)}", class_="quiet")
    else:
        add(section, "p", summary(view), class_="quiet")
    add(section, "a", "Save as a picture", href="/ui/picture.svg", download="weftnet.svg")


def _add_chosen(main: Element, view: Overview, query: Query) -> None:
    """Add the details of the selected host, or of this host if none is selected."""
    host = view.host(query.chosen) or view.here
    section = _section(main, "chosen", host.name)
    if query.chosen:
        add(section, "a", "Close", class_="close", href=query.link(""))
    items = add(section, "dl")
    for name, value in _properties(view, host):
        add(items, "dt", name)
        add(items, "dd", value)


def _properties(view: Overview, host: Host) -> Iterator[tuple[str, str]]:
    yield "State", host.condition
    if host.address:
        yield "Address", host.address
    if split_host_port(host.key)[0] != host.address:
        yield "Peer name", host.key
    known = {"Joined as": host.former_name, "Release": host.release}
    if host.member is not None:
        known |= {"Role": _role(host), "Key": _key(host), "Signed by": host.member.signer}
    known["Encryption"] = host.encryption
    yield from ((name, text) for name, text in known.items() if text)
    if host.rtt_ms is not None:
        yield "Latency", latency(host.rtt_ms)
    if host.traffic is not None:
        yield f"Sends to {view.here.name}", rate(host.traffic.sent)
        yield f"Receives from {view.here.name}", rate(host.traffic.received)
    yield from host.path
    if host.owned:
        yield "Its addresses", f"{host.used:,} of {host.owned:,} in use"
    if links := sum(host.key in link for link in view.links):
        yield "Other connections", count(links, "host")


def _add_changes(main: Element, changes: Iterable[tuple[str, str]]) -> None:
    section = _section(main, "changes", "Changes (UTC)")
    items = add(section, "ol", role="log", aria_labelledby="changes-title")
    for clock, text in changes:
        item = add(items, "li", id=f"change-{clock}-{text}".replace(" ", "-"))
        add(item, "time", clock, datetime=f"{clock}Z").tail = f" {text}"


# Tables -----------------------------------------------------------------------------------------


def _add_denials(main: Element, denials: DenialList) -> None:
    if denials.locked:
        text = (
            "To see them here, run 'weft ui --denials' in this node's pod, and open the link that "
            "it prints. A link ends after 8 hours, or when the node restarts."
        )
        section = _section(main, "denials", "Denied connections")
        _add_sentence(add(section, "p", class_="quiet"), text)
        return
    share = _share(denials.rows, range(denials.total))
    title = f"Denied connections on {count(denials.nodes, 'node')} ({share})"
    section = _section(main, "denials", title)
    if denials.gaps:
        items = add(section, "ul", class_="findings")
        for gap in denials.gaps:
            _add_sentence(add(items, "li", class_="warn"), f"{gap[0].upper()}{gap[1:]}.")
    if not denials.rows:
        add(section, "p", "None matches." if denials.total else "None so far.", class_="quiet")
        return
    rows = _table(section, _DENIAL_COLUMNS)
    for one in denials.rows:
        row = add(rows, "tr", id=f"denial-{one.number}")
        add(add(row, "th", scope="row"), "time", one.clock, datetime=f"{one.clock}Z")
        for text in (one.node, one.source, one.destination, one.service):
            add(row, "td", text)
        add(row, "td", one.verdict, class_="audited" if one.audited else "denied")
        add(row, "td", one.reason, class_="reason")


def _add_networks(main: Element, found: NetworkList, query: Query) -> None:
    share = _share(found.networks, range(found.networks_total))
    section = _section(main, "networks", f"Networks ({share})")
    rows = _table(section, ("Network", "Subnets", "Kind", "Containers", "Hosts"))
    for one in found.networks:
        level = Level.BAD.value if one.kind == "conflict" else None
        row = add(rows, "tr", id=f"network-{one.name}-{one.subnets[0]}", class_=level)
        link = Query(find=one.name).link(query.chosen)
        add(add(row, "th", scope="row"), "a", one.name, href=link)
        for text in (
            ", ".join(one.subnets),
            one.kind,
            f"{one.containers:,}",
            _host_list(one.hosts),
        ):
            add(row, "td", text)


def _add_endpoints(main: Element, found: NetworkList, query: Query) -> None:
    shown = {(one.host, one.ident) for one in found.endpoints}
    share = _share(shown, range(found.containers_total))
    section = _section(main, "endpoints", f"Containers on all hosts ({share})")
    if found.unlisted:
        hosts = _host_list(found.unlisted)
        text = f"Not listed: the containers of hosts without named networks ({hosts})."
        add(section, "p", text, class_="quiet")
    if not found.endpoints:
        add(section, "p", "None matches." if found.endpoints_total else "None yet.", class_="quiet")
        return
    rows = _table(section, ("Container", "Network", "Host", "Addresses"))
    for one in found.endpoints:
        row = add(rows, "tr", id="-".join(("endpoint", one.host, one.ident, *one.addresses[:1])))
        add(row, "th", one.name, scope="row", title=one.ident)
        add(row, "td", one.network)
        add(add(row, "td"), "a", one.host_name, href=query.link(one.host))
        add(row, "td", ", ".join(one.addresses))


def _host_list(hosts: Sequence[str]) -> str:
    more = len(hosts) - _HOSTS_SHOWN
    return ", ".join(hosts[:_HOSTS_SHOWN]) + (f" and {more:,} more" if more > 0 else "")


def _add_containers(main: Element, all_: Sequence[Container], found: Sequence[Container]) -> None:
    share = _share({one.ident for one in found}, {one.ident for one in all_})
    section = _section(main, "containers", f"Containers on this host ({share})")
    if not all_:
        text = "None yet. Connect one with 'weft attach NAME'."
        _add_sentence(add(section, "p", class_="quiet"), text)
        return
    rows = _table(section, _CONTAINER_COLUMNS)
    for one in sorted(found, key=lambda one: (natural(one.name), one.interface)):
        row = add(rows, "tr", id=f"container-{one.ident}-{one.interface}")
        add(row, "th", one.name, scope="row", title=one.ident)
        add(row, "td", ", ".join(one.addresses) or "–")
        _add_traffic(row, one.traffic)
        add(row, "td", one.interface)
        add(row, "td", short_id(one.ident))


def _add_records(main: Element, view: Overview, query: Query) -> None:
    rows = _table(_section(main, "names", "DNS names in the network"), ("Name", "Address", "Host"))
    for record in view.records:
        row = add(rows, "tr")
        add(row, "th", record.name, scope="row")
        add(row, "td", record.address)
        host = view.host(record.host)
        add(
            add(row, "td"),
            "a",
            record.host if host is None else host.name,
            href=query.link(record.host),
        )


def _add_hosts(main: Element, view: Overview, query: Query, found: Sequence[Host]) -> None:
    """Add a row for each host. Former members have one only if the search finds them."""
    former = [each for each in view.former if query.find and query.matches(*_search_texts(each))]
    title = f"Hosts ({_share(found, view.hosts)})"
    if former:
        title += f" and former members ({_share(former[:_FORMER_SHOWN], view.former)})"
    section = _section(main, "list", title)
    if view.members:
        _add_member_counts(section, view, query)
    member_columns = _MEMBER_COLUMNS if view.members else ()
    rows = _table(
        section, ("Host", "State", "Release", *member_columns, "Encryption", *_PATH_COLUMNS)
    )
    urgency = list(Level)[::-1]
    for hosts in (found, former[:_FORMER_SHOWN]):
        for host in sorted(hosts, key=lambda one: (urgency.index(one.level), natural(one.name))):
            _add_host(rows, view, query, host)


def _add_member_counts(section: Element, view: Overview, query: Query) -> None:
    line = add(section, "p", f"{view.members}. ", class_="quiet")
    for role, number in Counter(each.member.role for each in view.former if each.member).items():
        link = Query(find=role).link(query.chosen)
        add(line, "a", f"Show {count(number, f'{role} host')}", href=link).tail = " "


def _add_host(rows: Element, view: Overview, query: Query, host: Host) -> None:
    def cell(kind: str, text: str) -> None:
        add(row, "td", text or "–", class_=kind if text else "none")

    row = add(rows, "tr", id=f"row-{host.key}", class_=host.level.value)
    heading = add(row, "th", scope="row")
    add(heading, "a", host.name, href=query.link(host.key))
    if host.former_name:
        add(heading, "small", f" (joined as {host.former_name})")
    cell("state", host.condition)
    cell("fact" if host.release == view.version else "fact other", host.release)
    if view.members:
        cell("fact", _role(host))
        cell("fact key", _key(host))
    cell("fact encryption", host.encryption)
    cell("latency", "" if host.rtt_ms is None else latency(host.rtt_ms))
    _add_traffic(row, host.traffic)
    add(row, "td", f"{host.used:,} of {host.owned:,}" if host.owned else "–")
    add(row, "td", host.address or "–")


def _role(host: Host) -> str:
    if host.member is None:
        return ""
    return host.member.role + (", replaced" if host.member.replaced else "")


def _key(host: Host) -> str:
    return host.member.key[:KEY_SHOWN_LEN] if host.member else ""


def _table(section: Element, columns: Sequence[str]) -> Element:
    """Add a table with a heading; return the element for its rows."""
    frame = add(section, "div", class_="table")
    table = add(frame, "table", aria_labelledby=f"{section.get('id')}-title")
    heading = add(add(table, "thead"), "tr")
    for column in columns:
        add(heading, "th", column, scope="col")
    return add(table, "tbody")


def _add_traffic(row: Element, traffic: Traffic | None) -> None:
    for bits_per_second in (traffic.sent, traffic.received) if traffic else (None, None):
        add(row, "td", "–" if bits_per_second is None else rate(bits_per_second))


def _share(found: Sized, all_: Sized) -> str:
    return f"{len(all_)}" if len(found) == len(all_) else f"{len(found)} of {len(all_)}"
