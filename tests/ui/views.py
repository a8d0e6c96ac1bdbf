"""Renders the web UI without a browser, and reads its tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.ui.network import SimulatedMeshView
from weftnet.api.node_view import NodeView
from weftnet.api.ui import counts
from weftnet.api.views.report import build
from weftnet.ui.markup import Element
from weftnet.ui.meter import Meter, Traffic
from weftnet.ui.overview import Overview
from weftnet.ui.page import page
from weftnet.ui.search import Query


def overview(view: NodeView, traffic: Mapping[str, Traffic] | None = None, **more: Any) -> Overview:
    """Return what the web UI shows of a node."""
    return Overview(build(view), traffic or {}, **more)


def seen(network: SimulatedMeshView) -> Overview:
    """Return what two looks a second apart show, without containers."""
    meter = Meter()
    for second in (0.0, 1.0):
        network.seconds = second
        view = network.view()
        traffic = meter.read(counts(build(view), (), {}), second)
    return overview(view, traffic)


def text(root: Element, name: str = "") -> str:
    """Return the text of an element, or of its descendant with the ID ``name``."""
    found = root.find(f".//*[@id='{name}']") if name else root
    assert found is not None
    return "".join(found.itertext()).strip()


def table(root: Element, name: str) -> list[list[str]]:
    """Return the cells of the table in the section ``name``."""
    return [list(map(text, row)) for row in root.iterfind(f".//*[@id='{name}']//tbody/tr")]


def details(view: Overview, key: object = "") -> dict[str, str]:
    """Return the details of a selected host, by title."""
    (items,) = page(view, Query(str(key))).iterfind(".//*[@id='chosen']/dl")
    return dict(zip(map(text, items[::2]), map(text, items[1::2]), strict=True))
