"""Renders the result of ``weft policy matrix`` as a text table or an SVG picture. Sans-IO.

Each cell of the matrix has a short mark, and a legend says which ports each mark stands for.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from html import escape
from string import ascii_lowercase
from typing import Final

from weftnet.policy.queries.explanation import remarks
from weftnet.policy.queries.matrix import Cell, Changes, Matrix
from weftnet.policy.queries.ports import EVERYTHING

_PARTLY: Final = "only between some of the pods or addresses"
_NOTHING: Final = ".  nothing"
#: Sizes in the picture, in pixels.
_CELL: Final = 22
_CHARACTER: Final = 7.3
_MARGIN: Final = 12
_COLOURS: Final = {"*": "#8fd19e", "+": "#ffd27f", "-": "#9ec5fe", "+-": "#d9b8f5"}
_SOME_PORTS: Final = "#d5eedb"
_LEGEND_LEN_MAX: Final = 160


class _Grid:
    """The marks of the cells with their texts, and the legend."""

    def __init__(self, result: Matrix | Changes) -> None:
        self.groups = result.groups
        self.cells: dict[tuple[str, str], tuple[str, str]] = {}
        if isinstance(result, Changes):
            self.legend = ["+  opened", "-  closed"]
            for sign, verb, cells in ("+", "opens", result.opened), ("-", "closes", result.closed):
                for each in cells:
                    mark, text = self.cells.get((each.source, each.destination), ("", ""))
                    text += f"{'; ' if text else ''}{verb} {_with_limits(each)}"
                    self.cells[each.source, each.destination] = mark + sign, text
            return
        marks = {EVERYTHING: "*"}
        for each in result.allowed:
            mark = marks.setdefault(_ports(each), _letters(len(marks) - 1)) + "?" * _is_partly(each)
            self.cells[each.source, each.destination] = mark, _with_limits(each)
        self.legend = [_NOTHING, *(f"{mark}  {ports}" for ports, mark in marks.items())]
        if any(map(_is_partly, result.allowed)):
            self.legend.append(f"?  {_PARTLY}")


def _ports(cell: Cell) -> str:
    """Return a cell's ports as text, separately for each address family if these differ."""
    if not cell.families:
        return cell.ports
    return "; ".join(f"{ports} by {family}" for family, ports in cell.families.items())


def _is_partly(cell: Cell) -> bool:
    return cell.partly and not cell.families


def _with_limits(cell: Cell) -> str:
    return f"{cell.ports}, {_PARTLY}" if _is_partly(cell) else _ports(cell)


def _letters(number: int) -> str:
    """Return a, b, … z, aa, ab, … for 0, 1, …"""
    more, last = divmod(number, len(ascii_lowercase))
    return (_letters(more - 1) if more else "") + ascii_lowercase[last]


def table(result: Matrix | Changes) -> Iterator[str]:
    """Yield the lines of a matrix with its legend, or one line for each change."""
    if isinstance(result, Matrix):
        yield from _matrix(_Grid(result))
    else:
        for verb, cells in ("opens", result.opened), ("closes", result.closed):
            for each in cells:
                yield f"{verb:<6} {each.source} → {each.destination}: {_with_limits(each)}"
        if not result.groups:
            yield "the change opens and closes nothing"
    yield from remarks(result.assumed, result.notes)


def _matrix(grid: _Grid) -> Iterator[str]:
    numbers = [str(at + 1) for at in range(len(grid.groups))]
    rows = [("FROM \\ TO", numbers)]
    for number, source in zip(numbers, grid.groups, strict=True):
        marks = [grid.cells.get((source, each), (".",))[0] for each in grid.groups]
        rows.append((f"{number:>{len(numbers[-1])}} {source}", marks))
    first = max(len(name) for name, _ in rows)
    widths = [max(map(len, column)) for column in zip(*(marks for _, marks in rows), strict=True)]
    for name, marks in rows:
        cells = (mark.ljust(width) for mark, width in zip(marks, widths, strict=True))
        yield f"{name:<{first}}  {'  '.join(cells)}".rstrip()
    yield ""
    yield from grid.legend


def picture(result: Matrix | Changes) -> str:
    """Return an SVG document in ASCII, with sources as rows; each cell's tooltip has its ports."""
    grid = _Grid(result)
    place = {name: at * _CELL for at, name in enumerate(grid.groups)}
    start = _MARGIN * 2 + max(map(_width, ["from \\ to", *grid.groups]))
    side = len(place) * _CELL
    below = [each[:_LEGEND_LEN_MAX] for each in grid.legend if each != _NOTHING]
    below += remarks(result.assumed, result.notes)
    width = max(start + side, _MARGIN + max(map(_width, below))) + _MARGIN
    height = start + side + (len(below) + 1) * _CELL
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
            f'viewBox="0 0 {width} {height}" font-family="monospace" font-size="12">'
        ),
        f'<rect width="{width}" height="{height}" fill="#fff"/>',
        f'<g transform="translate({start} {start})">',
        f'<rect width="{side}" height="{side}" fill="#f1f1f1"/>',
        '<text x="-6" y="-6" text-anchor="end" font-weight="bold">from \\ to</text>',
    ]
    for name, at in place.items():
        parts.append(f'<text x="-6" y="{at + 15}" text-anchor="end">{_text(name)}</text>')
        parts.append(f'<text transform="translate({at + 15} -6) rotate(-90)">{_text(name)}</text>')
    for (source, destination), (mark, text) in grid.cells.items():
        parts.append(
            f'<g transform="translate({place[destination]} {place[source]})">'
            f"<title>{_text(f'{source} → {destination}: {text}')}</title>"
            f'<rect width="{_CELL}" height="{_CELL}" fill="{_COLOURS.get(mark, _SOME_PORTS)}"/>'
            f'<text x="{_CELL // 2}" y="15" text-anchor="middle">{mark}</text></g>'
        )
    lines = "".join(f"M0 {at}H{side}M{at} 0V{side}" for at in place.values())
    parts.append(f'<path d="{lines}" stroke="#fff"/></g>')
    for number, line in enumerate(below, 1):
        top = start + side + number * _CELL
        parts.append(f'<text x="{_MARGIN}" y="{top}" xml:space="preserve">{_text(line)}</text>')
    return "\n".join((*parts, "</svg>"))


def _width(text: str) -> int:
    wide = sum(unicodedata.east_asian_width(each) in "WF" for each in text)
    return round((len(text) + wide) * _CHARACTER)


def _text(text: str) -> str:
    """Escape text for XML, which has no way to write most control characters."""
    if not text.isprintable():
        text = "".join(each if each.isprintable() else "\ufffd" for each in text)
    return escape(text).encode("ascii", "xmlcharrefreplace").decode()
