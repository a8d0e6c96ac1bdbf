"""Draws the mesh as SVG: this host in the middle, and a line to each host that it is connected to.

A line's width shows the throughput, and its colour the state of the path. In a small network, every
host has its name and figures, and thin lines show the connections between the other hosts. In a
larger mesh in which nearly all hosts are connected to each other, the thin lines show only the
missing connections. In a large network the hosts are dots, and :func:`draw_labels` names only the
notable ones.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from weftnet.contract.status import PeerRecord
from weftnet.ui.formatting import QUIET_BPS, figures, headline, letters, shortened, spoken
from weftnet.ui.layout import DETAILED_MAX, Group, Layout, Point, arrange, in_order
from weftnet.ui.markup import Element, add
from weftnet.ui.overview import Host, Level, Overview, State

#: A function that returns the URL of the page on which the host with the given key is selected.
HostLink = Callable[[str], str]

#: Connections between other hosts, each as the ordered pair of their keys.
type _Pairs = set[tuple[str, str]]

#: Maximum number of other peers for which the picture checks for missing connections.
_GAPS_PEERS_MAX: Final = 64
#: Maximum number of other hosts for which the picture has every connection of a full mesh.
_ALL_LINKS_MAX: Final = 5
_LEGEND: Final = ((1e6, "1 Mbit/s"), (1e8, "100 Mbit/s"), (1e10, "10 Gbit/s"))
_LEGEND_HEIGHT: Final = 26.0
_NAME_LEN: Final = 20
_SHORT_NAME_LEN: Final = 13
#: A line between two other hosts is a curve whose control point is at least this far from the
#: middle, so that the line does not cross this host.
_DETOUR_PX: Final = 130.0
_COLUMN_MAX: Final = 6
#: Maximum number of hosts that get a label only because they are busy.
_BUSY_MAX: Final = 4
_LABEL_HEIGHT: Final = 38.0
_LABEL_GAP: Final = 8.0
#: Horizontal distance from the middle to each column of labels.
_ACROSS: Final = 150.0
#: Vertical distance from the middle to the top and to the bottom of those columns.
_DOWN: Final = 134.0


def draw_labels(
    parent: Element,
    hosts: Sequence[Host],
    places: Mapping[str, Point],
    layout: Layout,
    chosen: str,
) -> None:
    """Draw labels for the notable hosts into ``parent``. The ``chosen`` host always gets one.

    The labels are placed between the middle and the hosts, each with a line to its host.
    """
    labels = add(parent, "g", aria_hidden="true")
    leaders = add(labels, "g")
    place = _above_and_below if layout.is_narrow else _in_columns
    for host, x, y in place(notable(hosts, chosen), places, layout.middle):
        classes, at = f"label {host.classes}", places[host.key]
        path = f"M{x:.1f} {y:.1f}L{at.x:.1f} {at.y:.1f}"
        add(leaders, "path", class_=f"{classes} leader", id=f"leader-{host.key}", d=path)
        _draw_label(add(labels, "g", class_=classes, id=f"label-{host.key}"), host, x, y)


def _in_columns(
    wanted: Sequence[Host], places: Mapping[str, Point], middle: Point
) -> Iterator[tuple[Host, float, float]]:
    for side in (1, -1):
        column = [host for host in wanted if (places[host.key].cos >= 0) == (side > 0)]
        column = sorted(column[:_COLUMN_MAX], key=lambda host: places[host.key].y)
        ys = apart(
            [places[host.key].y for host in column],
            _LABEL_HEIGHT + _LABEL_GAP,
            middle.y - _DOWN,
            middle.y + _DOWN,
        )
        yield from (
            (host, middle.x + side * _ACROSS, y) for host, y in zip(column, ys, strict=True)
        )


def _above_and_below(
    wanted: Sequence[Host], places: Mapping[str, Point], middle: Point
) -> Iterator[tuple[Host, float, float]]:
    """Place up to three labels above the middle and three below it, each near its host."""
    free = [middle.y + step * (_LABEL_HEIGHT + _LABEL_GAP) for step in (-3, -2, -1, 1, 2, 3)]
    for host in wanted[: len(free)]:
        at = places[host.key].y
        near = [each for each in free if (each < middle.y) == (at < middle.y)]
        if not near:
            continue
        _, y = min((abs(each - at), each) for each in near)
        free.remove(y)
        yield host, middle.x, y


def notable(hosts: Sequence[Host], chosen: str) -> list[Host]:
    """Return the hosts to label: the chosen one, faulty ones, the busiest, and all if few exist."""
    found = [host for host in hosts if host.key == chosen]
    found += [host for host in hosts if host.level is Level.BAD]
    found += [host for host in hosts if host.level is Level.WARN]
    busy = [host for host in hosts if host.traffic and host.traffic.total >= QUIET_BPS]
    busy.sort(key=lambda host: host.traffic.total if host.traffic else 0.0, reverse=True)
    found += busy[:_BUSY_MAX]
    found += hosts if len(hosts) <= 2 * _COLUMN_MAX else ()
    return list({host.key: host for host in found}.values())


def apart(wanted: Sequence[float], distance: float, top: float, bottom: float) -> list[float]:
    """Spread out the ascending positions ``wanted`` so that they are at least ``distance`` apart.

    The returned positions lie between ``top`` and ``bottom`` if there is room for all.
    """
    found: list[float] = []
    for each in wanted:
        found.append(max(each, found[-1] + distance if found else top))
    limit = bottom
    for index in reversed(range(len(found))):
        found[index] = min(found[index], limit)
        limit = found[index] - distance
    return found


def _draw_label(label: Element, host: Host, x: float, y: float) -> None:
    name, remark = shortened(host.name, _NAME_LEN), figures(host)
    width = max(7.8 * letters(name), 6.7 * letters(remark)) + 20
    add(
        label,
        "rect",
        x=x - width / 2,
        y=y - _LABEL_HEIGHT / 2,
        width=width,
        height=_LABEL_HEIGHT,
        rx=6.0,
    )
    add(label, "text", name, class_="name middle", x=x, y=y - 3.5)
    add(label, "text", remark, class_="remark middle", x=x, y=y + 12.5)


class Focus(msgspec.Struct, frozen=True):
    """The hosts that the user has selected or searched for.

    ``chosen`` is the key of the selected host, or "". ``found`` has the keys of the hosts that
    match the search, and is None if there is no search.
    """

    chosen: str = ""
    found: frozenset[str] | None = None

    def leaves_out(self, host: Host) -> bool:
        """Return whether a host is dimmed because it does not match the search."""
        if self.found is None or host.state is State.HERE:
            return False
        return host.key not in self.found and host.key != self.chosen


class _Scale(msgspec.Struct, frozen=True):
    """The sizes of dots and lines, which are smaller in a larger network."""

    radius: float
    line: float

    @classmethod
    def of(cls, layout: Layout) -> _Scale:
        if len(layout.places) <= DETAILED_MAX:
            return cls(13.0, 1.0)
        return cls(8.0, 0.7) if layout.has_names else cls(4.5, 0.4)

    def width(self, bits_per_second: float) -> float:
        """Return a line's width, which grows in coarse steps with the log of the throughput."""
        busy = max(bits_per_second / QUIET_BPS, 1.0)
        return round(2 * (1.5 + 2.2 * math.log10(busy))) / 2 * self.line


def draw_mesh(
    parent: Element, view: Overview, focus: Focus, link: HostLink | None, *, narrow: bool = False
) -> float:
    """Draw the mesh into ``parent`` and return the height of the drawing.

    If ``link`` is given, each host is a link that selects it. A ``narrow`` drawing is for a phone.
    """
    others = [view.hosts[1 + index] for index in in_order([h.name for h in view.hosts[1:]])]
    layout = arrange([host.name for host in others], narrow=narrow)
    places = dict(zip((host.key for host in others), layout.places, strict=True))
    places[view.here.key] = layout.middle
    scale = _Scale.of(layout)
    lines = add(parent, "g", aria_hidden="true")
    has_gaps = _draw_links(lines, view, focus, places, layout)
    for host in others:
        if host.state not in (State.RELAYED, State.IDLE):
            _draw_line(lines, host, focus, scale, layout, places[host.key])
    for group in layout.groups:
        _draw_title(parent, group)
    if not layout.has_names:
        wanted = [host for host in others if not focus.leaves_out(host)]
        draw_labels(parent, wanted, places, layout, focus.chosen)
    _draw_hosts(parent, view, [view.here, *others], focus, link, scale, layout)
    return _draw_legend(parent, scale, layout, gaps=has_gaps)


# Lines ------------------------------------------------------------------------------------------


def _draw_links(
    parent: Element, view: Overview, focus: Focus, places: dict[str, Point], layout: Layout
) -> bool:
    """Draw the connections, gaps and relay paths between other hosts. Return True if gaps exist."""
    links, gaps = _links(view, focus.chosen)

    def draw(kind: str, classes: str, one: str, other: str) -> None:
        if one in places and other in places:
            path = _between(places[one], places[other], layout)
            add(parent, "path", class_=classes, id=f"{kind}-{one}-{other}", d=path)

    for one, other in sorted(links):
        if focus.chosen in (one, other):
            draw("link", "link chosen" if layout.has_names else "link chosen many", one, other)
        elif not layout.is_narrow:
            draw("link", "link", one, other)
    for one, other in sorted(gaps):
        draw("gap", "link gap", one, other)
    for host in view.hosts:
        is_shown = layout.has_names or host.fault or host.key == focus.chosen
        if host.state is State.RELAYED and host.path and is_shown:
            draw("relay", f"link relay {host.level.value}", host.path.via or "", host.key)
    return bool(gaps)


def _links(view: Overview, chosen: str) -> tuple[_Pairs, _Pairs]:
    """Return the connections between other hosts that are worth drawing, and the missing ones."""
    router = view.report.router
    others = [peer for peer in router.peers if peer.name != router.name]
    of_chosen = _pairs((peer for peer in others if peer.name == chosen), router.name)
    if len(others) > _GAPS_PEERS_MAX or router.thin_mesh:
        return of_chosen, set()
    present = _pairs(others, router.name)
    missing = set(itertools.combinations(sorted(peer.name for peer in others), 2)) - present
    if len(missing) < len(present):
        drawn = present if len(others) <= _ALL_LINKS_MAX else of_chosen
        return drawn, missing if len(missing) <= len(others) else set()
    return present if len(others) <= DETAILED_MAX else of_chosen, set()


def _pairs(peers: Iterable[PeerRecord], here: str) -> _Pairs:
    ends = ((peer.name, one.name) for peer in peers for one in peer.connections if one.established)
    return {(min(pair), max(pair)) for pair in ends if here not in pair}


def _between(start: Point, end: Point, layout: Layout) -> str:
    """Return the path of a line between two other hosts."""
    if not (layout.is_narrow and layout.has_names):
        return _bent(start, end, layout.middle)
    x, y = start.x - min(50 + abs(start.y - end.y) / 4, 110), (start.y + end.y) / 2
    return f"M{start.x:.1f} {start.y:.1f}Q{x:.1f} {y:.1f} {end.x:.1f} {end.y:.1f}"


def _bent(start: Point, end: Point, middle: Point) -> str:
    """Return the SVG path of a line that curves around the middle of the picture."""
    x, y = (start.x + end.x) / 2 - middle.x, (start.y + end.y) / 2 - middle.y
    distance = math.hypot(x, y)
    if distance < 1:  # opposite hosts: the line may go round on either side
        x, y, distance = start.sin, -start.cos, 1.0
    stretch = max(1.0, _DETOUR_PX / distance)
    x, y = middle.x + x * stretch, middle.y + y * stretch
    return f"M{start.x:.1f} {start.y:.1f}Q{x:.1f} {y:.1f} {end.x:.1f} {end.y:.1f}"


def _draw_line(
    parent: Element, host: Host, focus: Focus, scale: _Scale, layout: Layout, end: Point
) -> None:
    """Draw the connection between this host in the middle and another one."""
    faint = " faint" if focus.leaves_out(host) else ""
    start = layout.middle
    command = f"Q{start.x:.1f} {end.y:.1f} " if layout.is_narrow and layout.has_names else "L"
    add(
        *(parent, "path"),
        class_=f"line {host.classes}{faint}",
        id=f"line-{host.key}",
        d=f"M{start.x:.1f} {start.y:.1f}{command}{end.x:.1f} {end.y:.1f}",
        stroke_width=scale.width(host.traffic.total if host.traffic else 0.0),
    )


def _draw_legend(parent: Element, scale: _Scale, layout: Layout, *, gaps: bool) -> float:
    """Draw the legend below the hosts, and return the y coordinate of its bottom."""
    legend = add(parent, "g", class_="legend", aria_hidden="true")
    x, y = 18.0, layout.height + 10
    for bits_per_second, text in _LEGEND[:: 2 if layout.is_narrow else 1]:
        add(
            *(legend, "path"),
            class_="line good",
            d=f"M{x:g} {y:g}h24",
            stroke_width=scale.width(bits_per_second),
        )
        add(legend, "text", text, x=x + 38, y=y + 4)
        x += 60 + 6.4 * len(text)
    if gaps:
        if layout.is_narrow:
            x, y = 18.0, y + _LEGEND_HEIGHT
        add(legend, "path", class_="link gap", d=f"M{x:g} {y:g}h24")
        add(legend, "text", "no direct connection", x=x + 34, y=y + 4)
    return y - 10 + _LEGEND_HEIGHT


# Hosts ------------------------------------------------------------------------------------------


def _draw_hosts(
    parent: Element,
    view: Overview,
    hosts: Sequence[Host],
    focus: Focus,
    link: HostLink | None,
    scale: _Scale,
    layout: Layout,
) -> None:
    """Draw the hosts, of which this host is the first. With ``link`` they form an ARIA listbox."""
    options = {} if link is None else {"role": "listbox", "aria_label": "Hosts", "id": "hosts"}
    shapes = add(parent, "g", **options)
    for host, place in zip(hosts, (layout.middle, *layout.places), strict=True):
        chosen = host.key == focus.chosen
        more: dict[str, object] = {}
        if link is not None:
            is_entry = chosen or (host is hosts[0] and not focus.chosen)
            more["role"] = "option"
            more["aria_selected"] = "true" if chosen else "false"
            more["tabindex"] = 0 if is_entry else -1
            more["href"] = link("" if chosen else host.key)
        classes = ["host", host.classes]
        classes += ["chosen"] * chosen + ["faint"] * focus.leaves_out(host)
        shape = add(
            *(shapes, "g" if link is None else "a"),
            class_=" ".join(classes),
            id=f"host-{host.key}",
            transform=f"translate({place.x:.1f} {place.y:.1f})",
            **more,
        )
        add(shape, "title", spoken(view, host))
        if host is hosts[0]:
            _draw_here(shape, host, place)
        else:
            _draw_other(shape, host, scale.radius, place, layout)


def _draw_here(shape: Element, host: Host, place: Point) -> None:
    name = shortened(host.name, _NAME_LEN)
    width = max(56.0, 8.4 * letters(name) + 28)
    left = max(-width / 2, 16 - place.x)  # next to the edge, a long name extends to the right
    add(shape, "rect", class_="dot", x=left, y=-17.0, width=width, height=34.0, rx=17.0)
    add(shape, "text", name, class_="middle", x=left + width / 2, y=5.0)


def _draw_other(shape: Element, host: Host, radius: float, place: Point, layout: Layout) -> None:
    if not layout.has_names:
        add(shape, "circle", class_="dot", r=radius if host.level is Level.GOOD else radius + 2)
        return
    add(shape, "circle", class_="dot", r=radius)
    if host.is_absent:
        arm = f"{radius * 0.45:.1f}"
        cross = f"M-{arm} -{arm}L{arm} {arm}M-{arm} {arm}L{arm} -{arm}"
        add(shape, "path", class_="cross", d=cross)
    side = 1 if place.cos > 0 else -1
    classes = "start" if side > 0 else "end"
    x = side * (radius + 7)
    if len(layout.places) <= DETAILED_MAX:
        add(shape, "text", shortened(host.name, _NAME_LEN), class_=f"name {classes}", x=x, y=-3.5)
        add(shape, "text", figures(host), class_=f"remark {classes}", x=x, y=12.5)
        return
    name = add(shape, "text", class_=f"name {classes}", x=x, y=4.5)
    name.text = shortened(host.name, _SHORT_NAME_LEN)
    if host.level is not Level.GOOD:
        add(name, "tspan", headline(host), class_="remark", dx=8)


def _draw_title(parent: Element, group: Group) -> None:
    """Draw the title of a group of hosts, so that it points away from the middle."""
    at = group.place
    side = "middle" if abs(at.cos) < 0.3 else "start" if at.cos > 0 else "end"
    title = shortened(group.title, _SHORT_NAME_LEN)
    y = at.y + 4 + 4 * at.sin
    add(parent, "text", title, class_=f"group {side}", x=at.x, y=y, aria_hidden="true")
