"""Tests that the network's picture as a file is well-formed, and equals that in the web UI.

This must be true whatever the hosts' names are.
"""

from __future__ import annotations

import math
import re
from dataclasses import replace
from xml.etree import ElementTree as ET

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace as with_fields

from tests.ui.network import SimulatedMeshView, name_of
from tests.ui.views import overview, seen
from weftnet.ui.markup import html, svg
from weftnet.ui.mesh_map import Focus, draw_mesh
from weftnet.ui.page import page
from weftnet.ui.picture import picture
from weftnet.ui.search import Query

_SVG = "{http://www.w3.org/2000/svg}"


def shapes(text: str) -> dict[str, ET.Element]:
    """Return the elements of a picture that have an id."""
    return {each.get("id", ""): each for each in ET.fromstring(text).iter()}


def test_faults_are_drawn() -> None:
    text = picture(seen(SimulatedMeshView.of(5)), "now")
    assert text.startswith('<svg xmlns="http://www.w3.org/2000/svg"')
    found = shapes(text)
    words = {index: str(found[f"host-{name_of(index)}"].get("class")) for index in range(5)}
    assert words == {
        0: "host good here",
        1: "host good connected",
        2: "host warn connected",
        3: "host good connected",
        4: "host bad unreachable",
    }
    assert "122 ms, slow" in text
    assert found[f"line-{name_of(4)}"].get("class") == "line bad unreachable"
    assert f"piece-{0x0A200000}" in found


def test_busier_lines_are_wider() -> None:
    rates = {1: 0, 2: 10_000, 3: 1_000_000, 4: 1_000_000_000}
    found = shapes(picture(seen(SimulatedMeshView(["a", "b", "c", "d", "e"], rates=rates)), "now"))
    widths = [float(found[f"line-{name_of(index)}"].get("stroke-width", 0)) for index in rates]
    assert widths == sorted(set(widths))


def test_a_full_mesh_shows_only_its_missing_connections():
    view = replace(SimulatedMeshView.of(8), unreachable=set()).view()
    assert 'class="link' not in picture(overview(view), "now")
    ends = {name_of(1), name_of(2)}
    peers = tuple(
        with_fields(peer, connections=[c for c in peer.connections if {c.peer, peer.peer} != ends])
        for peer in view.membership.peers
    )
    view = with_fields(view, membership=with_fields(view.membership, peers=peers))
    drawn = shapes(picture(overview(view), "now"))
    assert [key for key in drawn if key.startswith(("gap-", "link-"))] == [
        f"gap-{name_of(1)}-{name_of(2)}"
    ]


@pytest.mark.parametrize("size", [3, 4, 5, 6])
def test_a_small_mesh_shows_every_connection_clear_of_other_hosts(size: int) -> None:
    drawn = shapes(picture(seen(SimulatedMeshView([f"h{index}" for index in range(size)])), "now"))

    def points(shape: ET.Element, name: str) -> list[complex]:
        found = re.findall(r"([\d.]+) ([\d.]+)", shape.get(name, ""))
        return [complex(float(x), float(y)) for x, y in found]

    hosts = {points(one, "transform")[0] for key, one in drawn.items() if key.startswith("host-")}
    links = [points(one, "d") for key, one in drawn.items() if key.startswith("link-")]
    assert len(links) == math.comb(size - 1, 2)
    for start, control, end in links:
        parts = (step / 50 for step in range(51))
        curve = [(1 - t) ** 2 * start + 2 * t * (1 - t) * control + t**2 * end for t in parts]
        assert min(abs(at - host) for at in curve for host in hosts - {start, end}) > 30


def test_a_nearly_empty_range_is_one_line():
    text = html(page(seen(replace(SimulatedMeshView.of(5), used=0.05)), Query()))
    assert "10.32.0.0/16: 3,275 of 65,536 addresses in use" in text
    assert "piece-" not in text


def test_a_chosen_host_shows_its_connections() -> None:
    view = seen(SimulatedMeshView.of(60))  # 57 without the unreachable one, itself, and this host
    text = html(page(view, Query(str(name_of(7)))))
    assert text.count('class="link chosen many"') == 57
    assert ">rack1-08</text>" in text


@pytest.mark.slow
@given(
    st.lists(st.text(st.characters(exclude_categories=["Cs"])), min_size=1, max_size=60),
    st.text(st.characters(exclude_categories=["Cs"])),
)
@settings(max_examples=50, deadline=None)
def test_any_name_is_text(nicks: list[str], find: str) -> None:
    view = seen(SimulatedMeshView(nicks, unreachable={1} if len(nicks) > 1 else set()))
    drawn = ET.fromstring(picture(view, "now"))
    tags = {each.tag.removeprefix(_SVG) for each in drawn.iter()}
    assert tags <= {"svg", "title", "style", "rect", "text", "tspan", "g", "path", "circle"}
    text = html(page(view, Query("", find)))
    assert text.count("<script") == 1
    assert text.count("<html") == 1


@pytest.mark.parametrize("size", [1, 2, 5, 30, 100])
def test_the_web_ui_has_the_same_picture(size: int) -> None:
    view = seen(SimulatedMeshView.of(size))
    alone = ET.Element("g")
    draw_mesh(alone, view, Focus(), None)
    drawn = svg(alone).removeprefix("<g>").removesuffix("</g>\n")
    assert drawn in picture(view, "now")
    circles = drawn.count("<circle")
    assert html(page(view, Query())).count("<circle") == circles == size - 1
