"""Renders the picture of the network as a standalone SVG file, as for ``weft status --svg``."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

from weftnet.base import pinned_files
from weftnet.ui.formatting import count
from weftnet.ui.layout import WIDTH
from weftnet.ui.markup import Element, add, new, svg
from weftnet.ui.mesh_map import Focus, draw_mesh
from weftnet.ui.overview import Overview
from weftnet.ui.range_bar import HEIGHT as RANGE_HEIGHT
from weftnet.ui.range_bar import draw_range, is_worth_drawing, summary

ASSETS: Final = Path(__file__).with_name("assets")
_TITLE_HEIGHT: Final = 36.0


@cache
def asset(name: str) -> str:
    """Return the text of a file in ``weftnet/ui/assets``."""
    return pinned_files.read(str(ASSETS / name)).decode()


def picture(view: Overview, moment: str) -> str:
    """Return an SVG file that shows the mesh and the allocation range.

    ``moment`` is the time of the picture, formatted for display.
    """
    root = new("svg", xmlns="http://www.w3.org/2000/svg", class_="picture", role="img")
    hosts = f"{view.here.name}: {count(len(view.hosts), 'host')}"
    add(root, "title", f"{hosts}, {moment}. {summary(view)}")
    add(root, "style").text = asset("picture.css")
    background = add(root, "rect", class_="background")
    add(root, "text", hosts, class_="title", x=12.0, y=24.0)
    add(root, "text", moment, class_="figure end", x=WIDTH - 12, y=24.0)
    height = _TITLE_HEIGHT
    height += draw_mesh(_below(root, height), view, Focus(), None)
    if is_worth_drawing(view):
        draw_range(_below(root, height), view, "")
        height += RANGE_HEIGHT
    else:
        add(root, "text", summary(view), class_="figure end", x=WIDTH - 12, y=height - 12)
    root.set("viewBox", f"0 0 {WIDTH:g} {height:g}")
    for name, value in (("width", WIDTH), ("height", height)):
        root.set(name, f"{value:g}")
        background.set(name, f"{value:g}")
    return svg(root)


def _below(parent: Element, height: float) -> Element:
    return add(parent, "g", transform=f"translate(0 {height:g})")
