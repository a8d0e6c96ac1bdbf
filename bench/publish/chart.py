"""A generator of bar charts as SVG files of a few kilobytes. Sans-IO.

The background is transparent, and each colour has a contrast of 3:1 or more against both a white
and a dark page. A CSS media query would not work, because it follows the system's theme and not the
page's theme.
"""

from __future__ import annotations

from typing import Final
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from bench.figures import Chart

_TEXT: Final = "#767c85"
_OURS: Final = "#2f81f7"
_THEIRS: Final = "#8b929b"
_LABELS_PX: Final = 225
_PANEL_PX: Final = 175
#: The rest of a panel is for the value behind the longest bar.
_BAR_PX: Final = 110
_ROW_PX: Final = 26
_PANELS: Final = 4


def _add(parent: Element, tag: str, text: str | None = None, **attributes: str | float) -> None:
    written = {
        name.replace("_", "-"): value if isinstance(value, str) else f"{round(value, 1):g}"
        for name, value in attributes.items()
    }
    SubElement(parent, tag, written).text = text


def bars(chart: Chart) -> str:
    """Return a picture with a row for each variant, and a panel for each of the first series.

    A bar is the median and begins at zero. A line below it spans the lowest and the highest round.
    """
    labels, panels = chart.labels, chart.series[:_PANELS]
    width, height = _LABELS_PX + _PANEL_PX * len(panels), _ROW_PX * (len(labels) + 1) + 6
    svg = Element(
        "svg",
        {"xmlns": "http://www.w3.org/2000/svg", "viewBox": f"0 0 {width} {height}"}
        | {"width": str(width), "height": str(height), "role": "img"}
        | {"font-family": "sans-serif", "font-size": "13", "fill": _TEXT},
    )
    _add(svg, "title", chart.title)
    tops = {variant: _ROW_PX * row + 2 for row, variant in enumerate(labels, start=1)}
    for variant, label in labels.items():
        _add(svg, "text", label, x=_LABELS_PX - 10, y=tops[variant] + 13, text_anchor="end")
    for column, series in enumerate(panels):
        left = _LABELS_PX + _PANEL_PX * column
        scale = _BAR_PX / (max(max(series.rounds[variant]) for variant in labels) or 1)
        _add(svg, "text", series.title, x=left, y=16, font_weight="bold")
        for variant, top in tops.items():
            rounds, median = series.rounds[variant], series.median(variant)
            colour = _OURS if variant in chart.ours else _THEIRS
            low, high = left + min(rounds) * scale, left + max(rounds) * scale
            _add(svg, "rect", x=left, y=top, width=median * scale, height=16, fill=colour)
            _add(svg, "line", x1=low, x2=high, y1=top + 19, y2=top + 19, stroke=_TEXT)
            _add(svg, "text", series.text(median), x=left + median * scale + 5, y=top + 13)
    indent(svg, space="")
    return tostring(svg, encoding="unicode") + "\n"
