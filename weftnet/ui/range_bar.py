"""Draws the allocation range as a bar that shows which host owns each part, and how full it is.

Addresses increase from left to right. The height of a part's fill shows the fraction of its
addresses that are in use.
"""

from __future__ import annotations

import itertools
from typing import Final

from weftnet.ui.formatting import count, shortened
from weftnet.ui.layout import NARROW_WIDTH, WIDTH
from weftnet.ui.markup import Element, add
from weftnet.ui.overview import Addresses, Host, Level, Overview, Piece, State

HEIGHT: Final = 108.0
#: The bar is shown once this fraction of the range is in use.
_DRAWN_FROM: Final = 0.1
_LEFT: Final = 12.0
_TOP: Final = 32.0
_BAR: Final = 46.0
_LETTER_PX: Final = 6.8
#: Minimum length of a shortened name. With fewer letters, the host could not be recognised.
_LETTERS_MIN: Final = 6


def summary(view: Overview) -> str:
    """Return a sentence about the addresses that are in use and free."""
    known = view.addresses
    if known is None:
        return "This node allocates no addresses."
    if not known.pieces:
        return f"{known.range} is not initialised yet: {known.status}"
    total = count(known.size, "address", "addresses")
    text = f"{known.used:,} of {total} in use, {view.free():,} free"
    lost = view.free(unreachable=True)
    return f"{text}, {lost:,} on unreachable hosts" if lost else text


def is_worth_drawing(view: Overview) -> bool:
    """Return whether to draw the bar. For a nearly empty range, :func:`summary` is enough."""
    known = view.addresses
    if known is None or not known.pieces:
        return False
    return known.used >= _DRAWN_FROM * known.size or view.range_level is not Level.GOOD


def draw_range(parent: Element, view: Overview, chosen: str, *, narrow: bool = False) -> None:
    """Draw the bar into ``parent``, if the range has owners. ``narrow`` omits the summary."""
    known = view.addresses
    if known is None or not known.pieces:
        return
    level, right = view.range_level, (NARROW_WIDTH if narrow else WIDTH) - _LEFT
    add(parent, "text", f"Addresses {known.range.split()[0]}", class_="title", x=_LEFT, y=20.0)
    if not narrow:
        add(parent, "text", summary(view), class_=f"figure end {level.value}", x=right, y=20.0)
    scale = (right - _LEFT) / known.size
    hosts = {host.key: host for host in view.hosts}
    previous_end = 0.0
    for piece in joined(known):
        x = _LEFT + (piece.start - known.pieces[0].start) * scale
        width = max(piece.size * scale - (2 if piece.size * scale > 8 else 0), 0.6)
        owner = hosts.get(piece.owner) or Host(piece.owner, piece.owner, State.UNREACHABLE)
        shape = _draw_piece(parent, known, piece, owner, level, x, width)
        if piece.owner == chosen:
            shape.set("class", f"{shape.get('class')} chosen")
        urgent = piece.owner == chosen or owner.state is State.UNREACHABLE
        previous_end = _draw_owner(shape, owner.name, x, width, previous_end, right, urgent=urgent)


def joined(known: Addresses) -> list[Piece]:
    """Return the pieces in order, merging adjacent pieces that have the same owner."""
    found = []
    for owner, group in itertools.groupby(known.pieces, key=lambda piece: piece.owner):
        pieces = list(group)
        size, used = sum(piece.size for piece in pieces), sum(piece.used for piece in pieces)
        found.append(Piece(pieces[0].start, size, owner, used))
    return found


def _draw_piece(
    parent: Element,
    known: Addresses,
    piece: Piece,
    owner: Host,
    level: Level,
    x: float,
    width: float,
) -> Element:
    classes = "piece unreachable" if owner.state is State.UNREACHABLE else "piece"
    shape = add(parent, "g", class_=classes, id=f"piece-{piece.start}")
    add(shape, "title", f"{owner.name}: {known.describe(piece)}, {piece.used:,} in use")
    corner = min(3.0, width / 2)
    add(shape, "rect", class_="owned", x=x, y=_TOP, width=width, height=_BAR, rx=corner)
    if piece.used:
        full = max(2.0, _BAR * piece.used / piece.size)
        y, classes = _TOP + _BAR - full, f"used {level.value}"
        add(shape, "rect", class_=classes, x=x, y=y, width=width, height=full, rx=corner)
    return shape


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
    letters = int(width / _LETTER_PX)
    if letters < min(len(name), _LETTERS_MIN) and urgent:
        letters = 2 * _LETTERS_MIN
    text = shortened(name, letters)
    half = len(text) * _LETTER_PX / 2
    margin = half + _LETTER_PX  # the ellipsis is wider than a letter
    middle = min(max(x + width / 2, _LEFT + margin), right - margin)
    if letters < min(len(name), _LETTERS_MIN) or middle - half < previous_end:
        return previous_end
    add(shape, "text", text, class_="owner middle", x=middle, y=_TOP + _BAR + 18)
    return middle + half + _LETTER_PX
