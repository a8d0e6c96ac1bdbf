"""Computes where the hosts go in the picture of the mesh. This host is in the middle.

Up to ``NAMED_MAX`` other hosts are placed to its left and right, in rows of equal height, so that
each has room for its name. A larger number is placed on concentric ellipses. Each host then has its
own angle, so that the lines to the middle do not overlap, and hosts with similar names form groups
with gaps between them. A network of exactly three hosts is drawn as a triangle.

A narrow picture, as on a phone, has room for one column of names. That column holds up to
``DETAILED_MAX`` hosts, below this host. A larger number is drawn as dots on an ellipse.
"""

from __future__ import annotations

import bisect
import itertools
import math
import re
from collections.abc import Sequence
from typing import Final

import msgspec

from weftnet.ui.formatting import natural

#: Maximum number of other hosts for which each host's name is shown.
NAMED_MAX: Final = 56
#: Maximum number of other hosts for which latency and throughput are shown too.
DETAILED_MAX: Final = 12
WIDTH: Final = 960.0
NARROW_WIDTH: Final = 360.0
#: Minimum height of the row for one named host.
_ROW_HEIGHT_PX: Final = 28.0
_MARGIN_PX: Final = 14.0
_ACROSS_PX: Final = 226.0
_STEPS: Final = 720
_ROW_PX: Final = 22.0
#: Minimum distance between two hosts on the same ellipse.
_APART_PX: Final = 20.0
#: The gap between two groups is as wide as this many hosts.
_GAP: Final = 2
_GROUPS_MAX: Final = 24
_GROUP_MIN: Final = 4


class Point(msgspec.Struct, frozen=True):
    """A point of the picture. ``cos`` and ``sin`` give its direction from the middle."""

    x: float
    y: float
    cos: float
    sin: float


class Group(msgspec.Struct, frozen=True):
    """Neighbouring hosts with a common title, and the place of the title."""

    title: str
    names: tuple[str, ...]
    place: Point


class Layout(msgspec.Struct, frozen=True):
    """A picture's size, its groups, and the position of each host in the order of the input."""

    height: float
    middle: Point
    places: tuple[Point, ...]
    groups: tuple[Group, ...] = ()
    width: float = WIDTH

    @property
    def is_narrow(self) -> bool:
        """True for the picture of a phone."""
        return self.width < WIDTH

    @property
    def has_names(self) -> bool:
        """True if every host has room for its name."""
        return len(self.places) <= (DETAILED_MAX if self.is_narrow else NAMED_MAX)


class _Ellipse:
    """An ellipse whose points are addressed by arc length, clockwise from the top."""

    def __init__(self, middle: Point, radius_x: float, radius_y: float) -> None:
        self._middle = middle
        self._radius_x, self._radius_y = radius_x, radius_y
        points = [self._at(step / _STEPS * math.tau) for step in range(_STEPS + 1)]
        lengths = [math.dist(one, other) for one, other in itertools.pairwise(points)]
        self._arc = [0.0, *itertools.accumulate(lengths)]
        self.length = self._arc[-1]

    def _at(self, angle: float) -> tuple[float, float]:
        return self._radius_x * math.sin(angle), -self._radius_y * math.cos(angle)

    def place(self, part: float, outwards: float = 0.0) -> Point:
        """Return the point at the fraction ``part`` of the circumference, ``outwards`` px out."""
        arc = part % 1 * self.length
        step = min(max(bisect.bisect_right(self._arc, arc), 1), _STEPS)
        before, after = self._arc[step - 1 : step + 1]
        angle = (step - 1 + (arc - before) / (after - before)) / _STEPS * math.tau
        x, y = self._at(angle)
        distance = math.hypot(x, y)
        cos, sin = x / distance, y / distance
        return Point(
            self._middle.x + x + outwards * cos, self._middle.y + y + outwards * sin, cos, sin
        )


def arrange(names: Sequence[str], *, narrow: bool = False) -> Layout:
    """Place hosts, given by their names in the order of :func:`weftnet.ui.formatting.natural`."""
    if narrow:
        return _column(len(names)) if len(names) <= DETAILED_MAX else _ring(len(names))
    if len(names) > NAMED_MAX:
        return _in_groups(names)
    if len(names) == 2:
        return _triangle()
    right = math.ceil(len(names) / 2)
    height = max(min(140.0 + 80 * right, 420.0), _ROW_HEIGHT_PX * right)
    middle = Point(WIDTH / 2, height / 2, 0.0, 0.0)
    places = [
        *(_beside(middle, row, right, 1) for row in range(right)),
        *(_beside(middle, row, len(names) - right, -1) for row in range(len(names) - right)[::-1]),
    ]
    return Layout(height, middle, tuple(places))


def _column(count: int) -> Layout:
    """Place the other hosts in one column, and this host above them on the left."""
    top, row = Point(44.0, 24.0, 0.0, 0.0), 44.0
    places = tuple(Point(132.0, 76.0 + row * index, 1.0, 0.0) for index in range(count))
    return Layout(60.0 + row * count, top, places, width=NARROW_WIDTH)


def _ring(count: int) -> Layout:
    """Place hosts without their names on an upright ellipse."""
    middle = Point(NARROW_WIDTH / 2, 212.0, 0.0, 0.0)
    ellipse, apart = _Ellipse(middle, 158.0, 198.0), 13.0
    rows = min(math.ceil(count * apart / ellipse.length), 4)
    places = (ellipse.place((at + 0.5) / count, -(at % rows) * apart) for at in range(count))
    return Layout(2 * middle.y, middle, tuple(places), width=NARROW_WIDTH)


def _triangle() -> Layout:
    """Place two other hosts below this host, in a triangle.

    In a row, this host would be in the way of the line between the other two.
    """
    top, down = Point(WIDTH / 2, 40.0, 0.0, 0.0), 160.0
    across = 0.6 * _ACROSS_PX
    distance = math.hypot(across, down)
    places = (
        Point(top.x + x, top.y + down, x / distance, down / distance) for x in (-across, across)
    )
    return Layout(down + 2 * top.y, top, tuple(places))


def _beside(middle: Point, row: int, rows: int, side: int) -> Point:
    """Return a place on the right (``side`` 1) or left (-1), in one of ``rows`` of equal height.

    The names extend away from the middle, each in its own row, so they never overlap.
    """
    y = ((row + 0.5) / rows * 2 - 1) * (middle.y - _MARGIN_PX)
    x = side * _ACROSS_PX * math.sqrt(1 - (y / (middle.y * 1.06)) ** 2)
    distance = math.hypot(x, y)
    return Point(middle.x + x, middle.y + y, x / distance, y / distance)


def _in_groups(names: Sequence[str]) -> Layout:
    height = 660.0
    middle = Point(WIDTH / 2, height / 2, 0.0, 0.0)
    ellipse = _Ellipse(middle, 346.0, 288.0)
    groups = grouped(names)
    slots = len(names) + _GAP * len(groups)
    rows = math.ceil(slots * _APART_PX / ellipse.length)
    places: list[Point] = []
    titled: list[Group] = []
    slot = _GAP / 2
    for title, members in groups:
        for index in range(len(members)):
            inwards = index % rows * _ROW_PX
            places.append(ellipse.place((slot + index + 0.5) / slots, -inwards))
        half = ellipse.place((slot + len(members) / 2) / slots, 20.0)
        titled.append(Group(title, members, half))
        slot += len(members) + _GAP
    return Layout(height, middle, tuple(places), tuple(titled))


def grouped(names: Sequence[str]) -> list[tuple[str, tuple[str, ...]]]:
    """Split sorted names into groups, each with a title.

    Names that differ only in their last part belong together: ``rack2-07`` and ``rack2-08``. If
    there are too many such groups, or just one, the names are split evenly.
    """
    found = [(title, tuple(members)) for title, members in itertools.groupby(names, key=_name_stem)]
    if 1 < len(found) <= _GROUPS_MAX and len(names) >= _GROUP_MIN * len(found):
        return found
    parts = min(_GROUPS_MAX // 2, math.ceil(len(names) / _GROUP_MIN))
    bounds = [round(part * len(names) / parts) for part in range(parts + 1)]
    evenly = [tuple(names[start:end]) for start, end in itertools.pairwise(bounds)]
    return [(f"{members[0]} …", members) for members in evenly]


def _name_stem(name: str) -> str:
    """Return a host's name without its domain and its last part."""
    host = name.partition(".")[0]
    return re.sub(r"[-_]?[^-_]*$", "", host) or host.rstrip("0123456789")


def in_order(names: Sequence[str]) -> list[int]:
    """Return the indexes of ``names`` in the order that :func:`arrange` expects."""
    return sorted(range(len(names)), key=lambda index: (natural(names[index]), index))
