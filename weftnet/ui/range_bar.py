"""Draws the allocation range as a bar that shows which host owns each part, and how full it is.

Addresses increase from left to right. The height of a part's fill shows the fraction of its
addresses that are in use.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Final

from weftnet.ui.formatting import count, letters, shortened
from weftnet.ui.layout import NARROW_WIDTH, WIDTH
from weftnet.ui.markup import Element, add
from weftnet.ui.overview import Level, Overview, Piece

HEIGHT: Final = 108.0
#: The bar is shown once this fraction of the range is in use.
_DRAWN_FROM: Final = 0.1
_LEFT: Final = 12.0
_TOP: Final = 32.0
_BAR: Final = 46.0
_LETTER_PX: Final = 6.8
#: Minimum length of a shortened name. With fewer letters, the host could not be recognised.
_LETTERS_MIN: Final = 8


def ranges(view: Overview) -> str:
    """Return the allocation range, and its IPv6 form if it has one."""
    ipam = view.report.ipam
    return " and ".join(filter(None, (ipam.range, ipam.range6 or ""))) if ipam else ""


def summary(view: Overview) -> str:
    """Return a sentence about the addresses that are in use and free."""
    if not (allocator := view.report.allocator):
        return "This node allocates no addresses."
    if not view.pieces:
        return f"{ranges(view)} is not initialised yet: {allocator.status}"
    total = count(view.owned.total(), "address", "addresses")
    text = f"{view.used.total():,} of {total} in use, {view.free():,} free"
    lost = view.free(reachable=False)
    return f"{text}, {lost:,} on hosts that are not reachable" if lost else text


def is_worth_drawing(view: Overview) -> bool:
    """Return whether to draw the bar. For a nearly empty range, :func:`summary` is enough."""
    is_used = view.used.total() >= _DRAWN_FROM * view.owned.total()
    return bool(view.pieces) and (is_used or view.range_level is not Level.GOOD)


def draw_range(parent: Element, view: Overview, chosen: str, *, narrow: bool = False) -> None:
    """Draw the bar of a range that has owners into ``parent``. ``narrow`` omits the summary."""
    level, right = view.range_level, (NARROW_WIDTH if narrow else WIDTH) - _LEFT
    add(parent, "text", f"Addresses {ranges(view).split()[0]}", class_="title", x=_LEFT, y=20.0)
    if not narrow:
        add(parent, "text", summary(view), class_=f"figure end {level.value}", x=right, y=20.0)
    scale = (right - _LEFT) / view.owned.total()
    previous_end = 0.0
    for piece in joined(view.pieces):
        x = _LEFT + (piece.start - view.pieces[0].start) * scale
        width = max(piece.size * scale - (2 if piece.size * scale > 8 else 0), 0.6)
        name = view.by_key[piece.owner].name if piece.owner in view.by_key else piece.owner
        marks = " unreachable" * (not view.is_reachable(piece.owner))
        marks += " chosen" * (piece.owner == chosen)
        shape = add(parent, "g", class_=f"piece{marks}", id=f"piece-{piece.start}")
        add(shape, "title", f"{name}: {piece.used:,} of {piece.size:,} in use")
        _draw_piece(shape, piece, level, x, width)
        previous_end = _draw_owner(shape, name, x, width, previous_end, right, urgent=bool(marks))


def joined(pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Yield the pieces in order, merging adjacent pieces that have the same owner."""
    for owner, group in itertools.groupby(pieces, key=lambda piece: piece.owner):
        own = list(group)
        size, used = sum(piece.size for piece in own), sum(piece.used for piece in own)
        yield Piece(own[0].start, size, owner, used)


def _draw_piece(shape: Element, piece: Piece, level: Level, x: float, width: float) -> None:
    corner = min(3.0, width / 2)
    add(shape, "rect", class_="owned", x=x, y=_TOP, width=width, height=_BAR, rx=corner)
    if piece.used:
        full = max(2.0, _BAR * piece.used / piece.size)
        y, classes = _TOP + _BAR - full, f"used {level.value}"
        add(shape, "rect", class_=classes, x=x, y=y, width=width, height=full, rx=corner)


def _draw_owner(
    shape: Element,
    name: str,
    x: float,
    width: float,
    previous_end: float,
    right: float,
    *,
    urgent: bool,
) -> float:
    """Write the owner's name below its part of the bar if it fits. Return where the text ends.

    An ``urgent`` name may be wider than its part. No name may overlap the previous name, which ends
    at ``previous_end``, or extend past the bar's ``right`` end.
    """
    room, needed = int(width / _LETTER_PX), min(letters(name), _LETTERS_MIN)
    if room < needed and urgent:
        room = _LETTERS_MIN + 4
    text = shortened(name, room)
    half = letters(text) * _LETTER_PX / 2
    middle = min(max(x + width / 2, _LEFT + half + _LETTER_PX), right - half - _LETTER_PX)
    if room < needed or middle - half < previous_end:
        return previous_end
    add(shape, "text", text, class_="owner middle", x=middle, y=_TOP + _BAR + 18)
    return middle + half + _LETTER_PX
