"""Labels in the picture of a large network, for the hosts that stand out.

They stand in two columns between the middle and the hosts, each with a line to its host.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from weftnet.ui.formatting import QUIET_BPS, figures, shortened
from weftnet.ui.layout import Point
from weftnet.ui.markup import Element, add
from weftnet.ui.overview import Host, Level

_COLUMN_MAX: Final = 6
#: Most hosts that have a label just because of their traffic.
_BUSY_MAX: Final = 4
_NAME_LEN: Final = 20
_HEIGHT: Final = 38.0
_GAP: Final = 8.0
#: Distance of the columns from the middle, and of their ends from it.
_ACROSS: Final = 150.0
_DOWN: Final = 134.0


def draw_labels(
    parent: Element,
    hosts: Sequence[Host],
    places: Mapping[str, Point],
    middle: Point,
    chosen: str,
) -> None:
    """Draw the labels into ``parent``. The host with the key ``chosen`` has one in any case."""
    labels = add(parent, "g", aria_hidden="true")
    leaders = add(labels, "g")
    wanted = notable(hosts, chosen)
    for side in (1, -1):
        column = [host for host in wanted if (places[host.key].cos >= 0) == (side > 0)]
        column = sorted(column[:_COLUMN_MAX], key=lambda host: places[host.key].y)
        ys = apart(
            [places[host.key].y for host in column],
            _HEIGHT + _GAP,
            middle.y - _DOWN,
            middle.y + _DOWN,
        )
        x = middle.x + side * _ACROSS
        for host, y in zip(column, ys, strict=True):
            words, at = f"label {host.level.value} {host.state.name.lower()}", places[host.key]
            path = f"M{x:.1f} {y:.1f}L{at.x:.1f} {at.y:.1f}"
            add(leaders, "path", class_=f"{words} leader", id=f"leader-{host.key}", d=path)
            _draw_label(add(labels, "g", class_=words, id=f"label-{host.key}"), host, x, y)


def notable(hosts: Sequence[Host], chosen: str) -> list[Host]:
    """Return the hosts to name: the chosen one, those with a fault, the busiest; or all if few."""
    found = [host for host in hosts if host.key == chosen]
    found += [host for host in hosts if host.level is Level.BAD]
    found += [host for host in hosts if host.level is Level.WARN]
    busy = [host for host in hosts if host.traffic and host.traffic.total >= QUIET_BPS]
    busy.sort(key=lambda host: host.traffic.total if host.traffic else 0.0, reverse=True)
    found += busy[:_BUSY_MAX]
    found += hosts if len(hosts) <= 2 * _COLUMN_MAX else ()
    return list(dict.fromkeys(found))


def apart(wanted: Sequence[float], distance: float, top: float, bottom: float) -> list[float]:
    """Return places near the ``wanted`` ones, which ascend, that are ``distance`` apart or more.

    They lie between ``top`` and ``bottom`` if there is room for all.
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
    width = max(7.8 * len(name), 6.7 * len(remark)) + 20
    add(label, "rect", x=x - width / 2, y=y - _HEIGHT / 2, width=width, height=_HEIGHT, rx=6.0)
    add(label, "text", name, class_="name middle", x=x, y=y - 3.5)
    add(label, "text", remark, class_="remark middle", x=x, y=y + 12.5)
