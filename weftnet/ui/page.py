"""The page at ``/ui`` as HTML. It is complete without scripts; ``page.js`` keeps it up to date."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final
from urllib.parse import urlencode

import msgspec

from weftnet.ui.findings import findings
from weftnet.ui.layout import WIDTH
from weftnet.ui.markup import Element, add, html, new
from weftnet.ui.mesh_map import Focus, draw_mesh
from weftnet.ui.overview import Container, Host, Level, Overview, State, Traffic
from weftnet.ui.range_bar import HEIGHT as RANGE_HEIGHT
from weftnet.ui.range_bar import draw_range, summary
from weftnet.ui.words import count, latency, natural, rate

_COMMAND: Final = re.compile(r"'((?:weft|sysctl|modprobe) [^']+)'")
#: The pictures' own margins, which the page does not need.
_MARGIN: Final = 12
_HOST_COLUMNS: Final = ("Host", "State", "Latency", "Sends", "Receives", "Addresses in use", "At")
_CONTAINER_COLUMNS: Final = ("Container", "Interface", "Addresses", "Sends", "Receives")


class Question(msgspec.Struct, frozen=True):
    """The reader's request: the key of a host, and a text to search for; "" for neither."""

    chosen: str = ""
    find: str = ""

    def link(self, key: str) -> str:
        """Return the address of the page with another host chosen."""
        asked = {name: text for name, text in (("host", key), ("find", self.find)) if text}
        return f"/ui?{urlencode(asked)}" if asked else "/ui"

    def matches(self, *texts: str) -> bool:
        """Return whether one of the texts holds the text that is searched for."""
        return any(self.find.casefold() in text.casefold() for text in texts)


def page(view: Overview, question: Question, changes: Iterable[tuple[str, str]] = ()) -> str:
    """Return the page as text. ``changes`` are a time and a sentence each, the last one first."""
    hosts = [host for host in view.hosts if question.matches(host.name, host.key, host.address)]
    containers = [
        one
        for one in view.containers or ()
        if question.matches(one.name, one.ident, *one.addresses)
    ]
    root = new("html", lang="en")
    _add_head(root, view)
    body = add(root, "body")
    _add_top(body, view, question)
    main = add(body, "main", id="main")
    _add_findings(main, view)
    found = frozenset(host.key for host in hosts) if question.find else None
    if found is not None and containers:
        found |= {view.here.key}
    _add_map(main, view, question, Focus(question.chosen, found))
    _add_chosen(main, view, question)
    _add_changes(main, changes)
    if view.containers is not None:
        _add_containers(main, view.containers, containers)
    _add_hosts(main, view, question, hosts)
    return html(root)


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
    """Yield the state of the network in a few words, each with its level."""
    yield ("good", "ready") if view.ready else ("bad", "not ready")
    yield "", count(len(view.hosts), "host")
    away = sum(host.state is State.AWAY for host in view.hosts)
    slow = sum(host.slow for host in view.hosts)
    troubled = sum(host.level is Level.WARN and not host.slow for host in view.hosts)
    if away:
        yield "bad", f"{away} away"
    if slow:
        yield "warn", f"{slow} slow"
    if troubled:
        yield "warn", f"{troubled} with trouble"
    if view.range_level is not Level.GOOD:
        yield view.range_level.value, count(view.free(), "free address", "free addresses")


def _add_top(body: Element, view: Overview, question: Question) -> None:
    top = add(body, "header", id="top")
    heading = add(top, "h1", view.here.name)
    add(heading, "small", f" Weftnet {view.version}")
    facts = add(top, "ul", class_="facts", aria_label="Summary")
    for level, text in _facts(view):
        add(facts, "li", text, class_=level or None)
    search = add(top, "form", role="search", action="/ui")
    if question.chosen:
        add(search, "input", type="hidden", name="host", value=question.chosen)
    add(
        *(search, "input"),
        type="search",
        id="find",
        name="find",
        value=question.find,
        placeholder="Find a host, address or container",
        aria_label="Find a host, address or container",
        aria_keyshortcuts="/",
        autocomplete="off",
    )
    add(top, "p", "This is one moment. Reload the page for the next.", id="live", role="status")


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
    for level, text in found:
        _add_sentence(add(items, "li", class_=level.value), text)


def _add_sentence(parent: Element, text: str) -> None:
    """Add a text in which commands stand out, without their quotes."""
    pieces = _COMMAND.split(text)
    parent.text = pieces[0]
    for command, rest in zip(pieces[1::2], pieces[2::2], strict=True):
        add(parent, "code", command).tail = rest


def _add_map(main: Element, view: Overview, question: Question, focus: Focus) -> None:
    section = _section(main, "map", "Network")
    picture = add(section, "svg", class_="picture", role="group", aria_labelledby="map-title")
    height = draw_mesh(picture, view, focus, question.link)
    picture.set("viewBox", f"{_MARGIN} 0 {WIDTH - 2 * _MARGIN:g} {height:g}")
    if view.addresses is not None and view.addresses.pieces:
        bar = add(
            *(section, "svg"),
            class_="picture",
            role="img",
            aria_label=f"Addresses {view.addresses.range}: {summary(view)}",
            viewBox=f"{_MARGIN} 0 {WIDTH - 2 * _MARGIN:g} {RANGE_HEIGHT:g}",
        )
        draw_range(bar, view, question.chosen)
    else:
        add(section, "p", summary(view), class_="quiet")
    add(section, "a", "Save as a picture", href="/ui/picture.svg", download="weftnet.svg")


def _add_chosen(main: Element, view: Overview, question: Question) -> None:
    """Add what is known about the chosen host, by default this one."""
    host = view.host(question.chosen) or view.here
    section = _section(main, "chosen", host.name)
    if question.chosen:
        add(section, "a", "Close", class_="close", href=question.link(""))
    items = add(section, "dl")
    for name, value in _properties(view, host):
        add(items, "dt", name)
        add(items, "dd", value)


def _properties(view: Overview, host: Host) -> Iterator[tuple[str, str]]:
    yield "State", host.state.value
    if host.trouble:
        yield "Trouble", host.trouble
    if host.address:
        yield "Address", host.address
    if host.key != host.address:
        yield "Name of the peer", host.key
    if host.rtt_ms is not None:
        yield "Latency", latency(host.rtt_ms) + (", slow" if host.slow else "")
    if host.traffic is not None:
        yield f"Sends to {view.here.name}", rate(host.traffic.sent)
        yield f"Receives from {view.here.name}", rate(host.traffic.received)
    yield from host.path
    if host.owned:
        yield "Its addresses", f"{host.used:,} of {host.owned:,} in use"
    links = sum(host.key in link for link in view.links)
    if links:
        yield "Other connections", count(links, "host")


def _add_changes(main: Element, changes: Iterable[tuple[str, str]]) -> None:
    section = _section(main, "changes", "Changes (UTC)")
    items = add(section, "ol", role="log", aria_labelledby="changes-title")
    for clock, text in changes:
        item = add(items, "li", id=f"change-{clock}-{text}".replace(" ", "-"))
        add(item, "time", clock, datetime=f"{clock}Z").tail = f" {text}"


# Tables -----------------------------------------------------------------------------------------


def _add_containers(main: Element, all_: Sequence[Container], found: Sequence[Container]) -> None:
    section = _section(main, "containers", f"Containers on this host ({_share(found, all_)})")
    if not all_:
        text = "None yet. Connect one with 'weft attach NAME'."
        _add_sentence(add(section, "p", class_="quiet"), text)
        return
    rows = _table(section, _CONTAINER_COLUMNS)
    for one in sorted(found, key=lambda one: (natural(one.name), one.interface)):
        row = add(rows, "tr", id=f"container-{one.ident}-{one.interface}")
        add(row, "th", one.name, scope="row", title=one.ident)
        add(row, "td", one.interface)
        add(row, "td", ", ".join(one.addresses) or "–")
        _add_traffic(row, one.traffic)


def _add_hosts(main: Element, view: Overview, question: Question, found: Sequence[Host]) -> None:
    section = _section(main, "list", f"Hosts ({_share(found, view.hosts)})")
    rows = _table(section, _HOST_COLUMNS)
    urgency = list(Level)[::-1]
    for host in sorted(found, key=lambda host: (urgency.index(host.level), natural(host.name))):
        row = add(rows, "tr", id=f"row-{host.key}", class_=host.level.value)
        add(add(row, "th", scope="row"), "a", host.name, href=question.link(host.key))
        add(row, "td", host.state.value + (", slow" if host.slow else ""))
        add(row, "td", "–" if host.rtt_ms is None else latency(host.rtt_ms))
        _add_traffic(row, host.traffic)
        add(row, "td", f"{host.used:,} of {host.owned:,}" if host.owned else "–")
        add(row, "td", host.address or "–")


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


def _share(found: Sequence[object], all_: Sequence[object]) -> str:
    return f"{len(all_)}" if len(found) == len(all_) else f"{len(found)} of {len(all_)}"
