"""Renders the web UI as HTML. The page works without scripts, and ``page.js`` keeps it current."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from weftnet.base.text import list_some, printable
from weftnet.contract import flow_cache
from weftnet.contract.members import KEY_SHOWN_LEN
from weftnet.contract.networks import NetworkList
from weftnet.contract.overlays import FAST, SLEEVE, TCP
from weftnet.contract.status import ConnectionRecord, DirectPath
from weftnet.ui.findings import findings
from weftnet.ui.formatting import count, latency, rate, short_id, shortened
from weftnet.ui.layout import NARROW_WIDTH, WIDTH
from weftnet.ui.markup import Element, add, new
from weftnet.ui.mesh_map import Focus, draw_mesh
from weftnet.ui.meter import Traffic
from weftnet.ui.overview import Container, DenialList, Host, Level, Overview, State
from weftnet.ui.range_bar import HEIGHT as RANGE_HEIGHT
from weftnet.ui.range_bar import draw_range, is_worth_drawing, ranges, summary
from weftnet.ui.search import NETWORK, Found, Query

#: Maximum number of rows in a table that grows with the network's containers or its past.
ROWS_MAX: Final = 200
_HITS_MAX: Final = 50
_HOSTS_SHOWN: Final = 6
_RELEASE_LEN: Final = 24
_COMMAND: Final = re.compile(r"'((?:weft|docker|podman|sysctl|modprobe|ip) [^']+)'")
#: The pictures' own margins, which the page does not need.
_MARGIN: Final = 12
_OVERLAYS: Final = {
    FAST: "the kernel (fastdp)",
    SLEEVE: "the router (sleeve)",
    TCP: "the router, over TCP (tcp)",
}
_DENIAL_COLUMNS: Final = "Time (UTC)", "Node", "Source", "Destination", "Port", "Verdict", "Reason"

#: The content of a table's cell. A sequence is a list of addresses, none of which may be wrapped.
type _Cell = str | Element | Sequence[str]


def page(view: Overview, query: Query) -> Element:
    """Return the page's root element."""
    found = Found(view, query)
    root = new("html", lang="en")
    _add_head(root, view)
    body = add(root, "body")
    matches = len(found.hits) + len(view.denials.rows if view.denials else ())
    _add_top(body, view, query, count(matches, "match", "matches") if query.wanted else "")
    main = add(body, "main", id="main")
    if query.wanted:
        _add_hits(main, view, query, found)
    board = add(main, "div", id="board")
    middle, side = add(board, "div"), add(board, "div")
    _add_findings(side, view)
    shown = frozenset(hit.host for hit in found.hits) if query.wanted else None
    _add_map(middle, view, query, Focus(query.chosen, shown))
    _add_changes(middle, view)
    _add_chosen(side, view, query)
    if view.denials is not None:
        _add_denials(main, view.denials)
    _add_hosts(main, view, query, found)
    if view.networks is not None:
        _add_networks(main, view.networks, query, found)
        _add_endpoints(main, view, view.networks, query, found)
    if view.containers is not None:
        _add_containers(main, view.containers, found.containers)
    return root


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
    yield ("good", "ready") if view.report.ready else ("bad", "not ready")
    yield "", count(len(view.hosts), "host")
    if len(releases := set(map(view.release, view.hosts)) - {""}) > 1:
        yield "", count(len(releases), "release")
    if direct := sum(host.state is State.DIRECT for host in view.hosts):
        yield "", count(direct, "direct path")
    for level in (Level.BAD, Level.WARN):
        faults = Counter(
            ("degraded" if host.fault else "slow") if host.is_direct else host.state
            for host in view.hosts
            if host.level is level
        )
        yield from ((level, f"{number} {fault}") for fault, number in faults.items())
    if view.range_level is not Level.GOOD:
        yield view.range_level, count(view.free(), "free address", "free addresses")


def _add_top(body: Element, view: Overview, query: Query, matches: str) -> None:
    top = add(body, "header", id="top")
    heading = add(top, "h1", view.here.name)
    add(heading, "small", f" Weftnet {view.report.version}")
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
    add(search, "output", matches, id="matches", for_="find")
    add(top, "p", "A snapshot. Reload the page to update it.", id="live", role="status")


def _section(main: Element, name: str, title: str) -> Element:
    section = add(main, "section", id=name, aria_labelledby=f"{name}-title")
    add(section, "h2", title, id=f"{name}-title")
    return section


def _add_sentence(parent: Element, tag: str, text: str, level: str = "quiet") -> Element:
    """Add a text, and render each quoted command in it as ``<code>`` without the quotes."""
    first, *pieces = _COMMAND.split(printable(text))
    sentence = add(parent, tag, first, class_=level)
    for command, tail in zip(pieces[::2], pieces[1::2], strict=True):
        add(sentence, "code", command).tail = tail
    return sentence


def _add_findings(main: Element, view: Overview) -> None:
    section = _section(main, "attention", "Needs attention")
    if not (found := findings(view)):
        _add_sentence(
            section, "p", "The node has no warnings. For a test with packets, run 'weft doctor'."
        )
        return
    items = add(section, "ul", class_="findings")
    for each in found:
        item = _add_sentence(items, "li", f"{each.text} ", each.level)
        if each.code:
            add(item, "small", each.code, title="The manual explains the warning under this code")


def _add_map(main: Element, view: Overview, query: Query, focus: Focus) -> None:
    section = _section(main, "map", "Network")
    frame = add(section, "div", id="frame", class_="narrow" if query.narrow else None)
    width = (NARROW_WIDTH if query.narrow else WIDTH) - 2 * _MARGIN
    picture = add(frame, "svg", class_="picture", role="group", aria_labelledby="map-title")
    height = draw_mesh(picture, view, focus, query.link, narrow=query.narrow)
    picture.set("viewBox", f"{_MARGIN} 0 {width:g} {height:g}")
    text = f"{ranges(view)}: {summary(view)}" if view.pieces else summary(view)
    if has_bar := is_worth_drawing(view):
        box = f"{_MARGIN} 0 {width:g} {RANGE_HEIGHT:g}"
        label = f"Addresses {text}"
        bar = add(frame, "svg", class_="picture", role="img", aria_label=label, viewBox=box)
        draw_range(bar, view, query.chosen, narrow=query.narrow)
    if query.narrow or not has_bar:
        _add_sentence(section, "p", summary(view) if has_bar else text)
    add(section, "a", "Save as a picture", href="/ui/picture.svg", download="weftnet.svg")


def _add_changes(main: Element, view: Overview) -> None:
    """Add the list of changes, with the states that ``page.js`` compares to fill it."""
    section = _section(main, "changes", "Changes")
    named = (host for host in view.hosts if host.path or host.key != host.name)
    states = {host.key: (host.name, host.brief) for host in named}
    for one in view.containers or ():
        states[f"/{one.ident}"] = f"container {printable(one.name)}", "attached"
    add(section, "ol", role="log", aria_labelledby="changes-title", data_states=json.dumps(states))


# The selected host ------------------------------------------------------------------------------


def _add_chosen(main: Element, view: Overview, query: Query) -> None:
    """Add the details of the selected host, or of this host if none is selected."""
    host = view.by_key.get(query.chosen, view.here)
    section = _section(main, "chosen", host.name)
    if query.chosen:
        add(section, "a", "Close", class_="close", href=query.link(""))
    items = add(section, "dl")
    for name, value in _details(view, host).items():
        if _fill(shown := new("dd"), value):
            items.extend((new("dt", name), shown))


def _properties(view: Overview, host: Host) -> dict[str, _Cell]:
    """Return what both the details of a host and its row show, by title."""
    found: dict[str, _Cell] = {"State": host.condition, "Address": [host.address]}
    release = shortened(printable(view.release(host)), _RELEASE_LEN)
    found["Release"] = release if release in ("", view.report.version) else new("b", release)
    if view.report.members:
        member = host.member
        found["Role"] = member.role + (", replaced" if member.replaced else "") if member else ""
        found["Key"] = member.key[:KEY_SHOWN_LEN] if member else ""
    used, owned = view.used[host.key], view.owned[host.key]
    return found | {
        "Encryption": _encryption(view, host),
        "Latency": "" if host.rtt_ms is None else latency(host.rtt_ms),
        **_rates(host.traffic),
        "Addresses in use": f"{used:,} of {owned:,}" if owned else "",
    }


def _encryption(view: Overview, host: Host) -> str:
    if host is view.here or host.relay:
        enabled = "enabled" if host is view.here else "hop by hop"
        return enabled if view.report.router.encryption else "none"
    if isinstance(host.link, ConnectionRecord) and host.link.trusted:
        return "none, trusted subnet"
    return (host.link and host.link.cipher) or ""


def _details(view: Overview, host: Host) -> dict[str, _Cell]:
    report, link, path = view.report, host.link, host.path
    titles = {"Sends": "Traffic from it", "Receives": "Traffic to it"}
    found = {titles.get(name, name): value for name, value in _properties(view, host).items()}
    found["Peer name"] = "" if link and link.address == host.key else host.key
    found["Joined as"] = host.former_name
    found["Signed by"] = host.member.signer if host.member else ""
    if path and path.via and not path.is_neighbour:
        found |= {"Relayed by": host.relay, "Why": path.reason or ""}
    if isinstance(link, DirectPath):
        found["Direct path"] = "through a NAT" if link.nat else "to the host's own address"
    if link and link.loss is not None:
        found["Packet loss"] = f"{100 * link.loss:.0f} %"
    if link and host.is_direct:
        unused = f"not used: {link.not_cached}" if link.not_cached else ""
        found["Forwarded by"] = _OVERLAYS.get(link.overlay or "", "")
        found["No fast path"] = (link.overlay == SLEEVE and link.not_fast) or ""
        found["Flow cache"] = "used" if link.cached else unused
        found["Largest packet"] = f"{link.mtu:,} bytes" if link.mtu and link.overlay != TCP else ""
    if host is view.here:
        exposed, closed = (report.host.exposed, report.host.closed) if report.host else ((), ())
        found |= {"Exposed as": [one for one in exposed if one not in closed], "Gateway": closed}
        found["Flow cache"] = flow_cache.summary(report.flow_cache) if report.flow_cache else ""
        for last in report.restarts[-1:]:
            found["Last restart"] = f"{last.time}, {last.subject} {last.reason}"
    elif links := sum(
        link.established and link.name != view.here.key
        for peer in report.router.peers
        if peer.name == host.key
        for link in peer.connections
    ):
        found["Other connections"] = count(links, "host")
    return found


# Tables -----------------------------------------------------------------------------------------


def _add_hits(main: Element, view: Overview, query: Query, found: Found) -> None:
    """Add the best matches of all kinds. Enter in the search box follows the first link."""
    hits, denied = found.hits[:_HITS_MAX], view.denials.rows if view.denials else ()
    section = _section(main, "hits", f"Found ({_share(len(hits), len(found.hits))})")
    for hit in hits:
        host = view.by_key.get(hit.host)
        link = query.link(hit.host) if hit.host else _network_link(hit.name, query)
        name = new("a", hit.name, href=link)
        name.tail = printable(f" ({hit.matched})") if hit.matched else ""
        place = hit.host if host is None else host.name + f" ({host.state})" * host.is_absent
        _add_row(section, {"Name": name, "Kind": hit.kind, "Host": place, "Address": hit.addresses})
    if denied:
        add(add(section, "p"), "a", count(len(denied), "denied connection"), href="#denials")
    elif not hits:
        add(section, "p", "Nothing matches.")
    _add_omissions(section, view)


def _add_omissions(section: Element, view: Overview) -> None:
    """Say whose containers this node does not know, so that nobody takes them for gone."""
    if view.networks is None:
        _add_sentence(section, "p", "This node lists only the containers of its own host.")
        return
    absent = [host.name for host in view.hosts if host.is_absent]
    unlisted = [each.host for each in view.networks.unlisted]
    for hosts, why in ((absent, "that are not reachable"), (unlisted, "without named networks")):
        if hosts:
            text = f"Not listed: the containers of hosts {why} ({list_some(hosts, _HOSTS_SHOWN)})."
            _add_sentence(section, "p", text, "warn" if hosts is absent else "quiet")


def _add_denials(main: Element, denials: DenialList) -> None:
    if denials.locked:
        text = (
            "To see them here, run 'weft ui --denials' in this node's pod, and open the link that "
            "it prints. A link ends after 8 hours, or when the node restarts."
        )
        _add_sentence(_section(main, "denials", "Denied connections"), "p", text)
        return
    share = _share(len(denials.rows), denials.total)
    title = f"Denied connections on {count(denials.nodes, 'node')} ({share})"
    section = _section(main, "denials", title)
    for gap in denials.gaps:
        _add_sentence(section, "p", f"{gap[0].upper()}{gap[1:]}.", "warn")
    if not denials.rows:
        _add_sentence(section, "p", "None matches." if denials.total else "None so far.")
    for number, is_audited, texts in denials.rows:
        cells: dict[str, _Cell] = dict(zip(_DENIAL_COLUMNS, texts, strict=True))
        _add_row(section, cells, f"denial-{number}", Level.WARN if is_audited else Level.BAD)


def _add_hosts(main: Element, view: Overview, query: Query, found: Found) -> None:
    """Add a row for each host. Former members have one only if the search finds them."""
    former, hosts = found.former[:ROWS_MAX], found.hosts
    title = f"Hosts ({_share(len(hosts), len(view.hosts))})"
    if former:
        title += f" and former members ({_share(len(former), len(view.former))})"
    section = _section(main, "list", title)
    if members := view.report.members:
        line = _add_sentence(section, "p", f"{members.summary}. ")
        for state, number in Counter(each.state for each in view.former).items():
            link = Query(find=state).link(query.chosen)
            add(line, "a", f"Show {count(number, f'{state} host')}", href=link).tail = " "
    if not query.wanted:
        hosts = sorted(hosts, key=lambda one: list(Level).index(one.level))
    for host in (*hosts, *former):
        name = new("a", host.name, href=query.link(host.key))
        name.tail = printable(f" (joined as {host.former_name})") if host.former_name else ""
        _add_row(section, {"Host": name, **_properties(view, host)}, f"row-{host.key}", host.level)


def _network_link(name: str, query: Query) -> str:
    return Query(find=NETWORK + name).link(query.chosen)


def _add_networks(main: Element, known: NetworkList, query: Query, found: Found) -> None:
    shown = found.networks[:ROWS_MAX]
    section = _section(main, "networks", f"Networks ({_share(len(shown), len(known.networks))})")
    for one in shown:
        hosts = [each.host + ("" if each.reachable else " (unreachable)") for each in one.hosts]
        cells: dict[str, _Cell] = {
            "Network": new("a", one.name, href=_network_link(one.name, query)),
            "Subnets": one.subnets,
            "Kind": one.kind,
            "Containers": f"{one.containers:,}",
            "Hosts": list_some(hosts, _HOSTS_SHOWN),
        }
        level = Level.BAD if one.conflict else None
        _add_row(section, cells, f"network-{one.name}-{one.subnets[0]}", level)


def _add_endpoints(
    main: Element, view: Overview, known: NetworkList, query: Query, found: Found
) -> None:
    shown = found.endpoints[:ROWS_MAX]
    share = _share(*(len({(e.peer, e.container) for e in of}) for of in (shown, known.endpoints)))
    section = _section(main, "endpoints", f"Containers on all hosts ({share})")
    _add_omissions(section, view)
    for one in shown:
        cells: dict[str, _Cell] = {
            "Container": new("span", one.label or short_id(one.container), title=one.container),
            "Network": one.network,
            "Host": new("a", one.host, href=query.link(one.peer)),
            "Addresses": one.addresses,
        }
        _add_row(section, cells, "-".join(("endpoint", one.peer, one.container, *one.addresses)))


def _add_containers(main: Element, all_: Sequence[Container], found: Sequence[Container]) -> None:
    share = _share(*(len({one.ident for one in each}) for each in (found, all_)))
    section = _section(main, "containers", f"Containers on this host ({share})")
    if not all_:
        _add_sentence(section, "p", "None yet. Connect one with 'weft attach NAME'.")
    for one in found:
        cells: dict[str, _Cell] = {"Container": one.name, "Addresses": one.addresses}
        cells |= {**_rates(one.traffic), "Interface": one.interface, "ID": short_id(one.ident)}
        _add_row(section, cells, f"container-{one.ident}-{one.interface}")


def _add_row(
    section: Element, cells: dict[str, _Cell], name: str | None = None, level: str | None = None
) -> None:
    """Add a row to the section's table. The first row creates the table and its heading."""
    if (rows := section.find("div/table/tbody")) is None:
        frame = add(section, "div", class_="table")
        table = add(frame, "table", aria_labelledby=f"{section.get('id')}-title")
        add(add(table, "thead"), "tr").extend(new("th", column, scope="col") for column in cells)
        rows = add(table, "tbody")
    row = add(rows, "tr", id=name, class_=level)
    (_, heading), *others = cells.items()
    _fill(add(row, "th", scope="row"), heading)
    for column, cell in others:
        if not _fill(shown := add(row, "td", data_column=column), cell):
            shown.text, shown.attrib["class"] = "–", "none"


def _fill(parent: Element, cell: _Cell) -> bool:
    """Put a cell's content into ``parent``. Return whether it has any."""
    if isinstance(cell, str):
        parent.text = printable(cell)
    elif isinstance(cell, Element):
        parent.append(cell)
    else:
        for text in filter(None, cell):
            add(parent, "span", text, class_="address").tail = " "
    return bool(parent.text or len(parent))


def _rates(traffic: Traffic | None) -> dict[str, _Cell]:
    sent, received = map(rate, (traffic.sent, traffic.received)) if traffic else ("", "")
    return {"Sends": sent, "Receives": received}


def _share(shown: int, total: int) -> str:
    return f"{total:,}" if shown == total else f"{shown:,} of {total:,}"
