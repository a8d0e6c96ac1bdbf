"""Tests of publishing made-up results into a copy of the performance page and a small README."""

from __future__ import annotations

import socket
from pathlib import Path
from xml.etree import ElementTree as ET

import msgspec
import pytest
from msgspec.structs import replace

from bench.environment import ROOT, Run
from bench.parts import select
from bench.publish.files import PAGE, README
from tests.bench import samples
from tests.bench.pages import MARKS, RUN, Pages
from weftnet.base.errors import WeftError

SVG = "{http://www.w3.org/2000/svg}"


@pytest.fixture
def tree(tmp_path: Path) -> Pages:
    made = Pages(tmp_path)
    made.keep("paths", samples.paths())
    made.keep("tunnels", samples.tunnels())
    return made


def assert_refused(tree: Pages, message: str, *names: str) -> None:
    before = tree.files()
    with pytest.raises(WeftError, match=message):
        tree.publish(*names)
    assert tree.files() == before


def test_the_readme_gets_headlines_and_the_weakest_rows(tree: Pages) -> None:
    tree.publish()
    text = tree.files()[README]
    assert text.startswith("before\n<!-- encrypted -->\n")
    assert text.endswith("\n<!-- /unencrypted -->\nafter\n")
    assert "old rows" not in text
    assert [line for line in text.splitlines() if line.startswith("| ")] == [
        "| Encrypted (default) | Weftnet | wireguard-go | Ratio |",
        "| TCP | 8.0 | 4.0 | 2.00 |",
        "| Requests/s | 800 | 500 | 1.60, the weakest |",
        "| Round-trip time during 16 TCP streams, ms (**lower is better**) | 1.5 | 30.0 | 0.05 |",
        "| Unencrypted | Weftnet | Kernel VXLAN | Ratio |",
        "| TCP | 8.0 | 20.0 | 0.40 |",
        "| UDP | 600 | 2,000 | 0.30, the weakest |",
    ]
    assert "Without the NIC's tunnel offload, the ratio for TCP is 1.00." in text


def test_each_figure_and_table_goes_into_its_region(tree: Pages) -> None:
    tree.publish()
    assert "| cut | 1.00 | 0.90 to 1.10 | `tcp1_over_vxlan_cut` |" in tree.region("vxlan-ratios")
    assert tree.region("paths").strip().splitlines()[2:] == [
        "| memory | 51.0 MB |  | `router_rss_mb` |",
        "",
        "`python -m bench paths` on 2001-02-03, Weftnet 9.8.7 (commit abc123).",
    ]
    assert "| Weftnet | 8.0 | 20,000 | 600 |" in tree.region("unencrypted")
    assert tree.region("settings").strip() == "Redis 7.6.5."
    assert tree.region("rivals").strip() == "3 rounds.\n\n| Program |\n|---|\n| wireguard-go |"
    assert "cipher_gcm_loaded_rtt_us" not in tree.files()[PAGE]


def test_a_second_publication_changes_nothing(tree: Pages) -> None:
    tree.publish()
    first = tree.files()
    tree.publish()
    assert tree.files() == first


def test_the_charts_are_linked_and_their_bars_are_to_scale(tree: Pages) -> None:
    tree.publish()
    files = tree.files()
    charts = [path for path in files if path.suffix == ".svg"]
    assert len(charts) == 2
    assert all(f"({path.relative_to(PAGE.parent)})" in files[PAGE] for path in charts)
    svg = ET.fromstring(files[PAGE.parent / "benchmarks/unencrypted.svg"])
    widths = [float(bar.attrib["width"]) for bar in svg.iter(f"{SVG}rect")][:3]
    assert [21 * width / widths[0] for width in widths] == pytest.approx([21, 20, 8], abs=0.02)


@pytest.mark.parametrize("other", ["commit", "cpu", "kernel"])
def test_a_measurement_of_other_code_or_another_machine_names_its_own_run(
    tree: Pages, other: str
) -> None:
    tree.keep("commands", samples.short_commands(), replace(RUN, **{other: "elsewhere"}))
    tree.publish()
    assert "elsewhere" in tree.region("commands")
    assert "elsewhere" not in tree.region("paths")


def test_a_machine_is_named_once_and_a_section_that_stays_keeps_its_own(tree: Pages) -> None:
    tree.keep("commands", samples.short_commands())
    tree.publish()
    assert tree.files()[PAGE].count("Z80") == 1
    tree.forget("commands")
    newer = replace(RUN, cpu="6502", kernel="6.12.3-local")
    tree.keep("paths", samples.paths(), newer)
    tree.keep("tunnels", samples.tunnels(), newer)
    tree.publish()
    assert tree.files()[PAGE].count("6502") == 1
    assert "6502, 2 cores, Linux 6.12.3, Python 3.11." in tree.region("machine")
    assert tree.region("commands").count("Machine: Z80") == 1


def test_a_measurement_without_a_result_keeps_what_was_published(tree: Pages) -> None:
    tree.keep("commands", samples.short_commands())
    tree.publish()
    before = tree.files()
    tree.forget("commands")
    tree.publish()
    assert tree.files() == before


def test_one_measurement_is_published_without_the_others(tree: Pages) -> None:
    assert_refused(tree, "no result of keys; run `python -m bench keys`", "ciphers")
    assert_refused(tree, "lan is unknown", "lan")
    tree.keep("commands", samples.short_commands())
    before = tree.region("encrypted"), tree.files()[README]
    tree.publish("commands")
    assert "| 25.0 | 25.0 to 25.0 | `commands_over_python` |" in tree.region("commands")
    assert (tree.region("encrypted"), tree.files()[README]) == before


def test_the_page_has_a_region_for_every_measurement(tree: Pages) -> None:
    page = tree.files()[PAGE]
    assert [each.name for each in select() if f"\n<!-- {each.name} -->\n" not in page] == []


def test_a_busy_machine_and_uncommitted_changes_are_named(tree: Pages) -> None:
    tree.publish()
    assert "figures are doubtful" not in tree.files()[PAGE]
    tree.keep("paths", samples.paths(), replace(RUN, commit="abc123+", busy_before_percent=50.0))
    tree.publish()
    files = tree.files()
    assert "commit abc123 with uncommitted changes" in files[PAGE]
    assert all("figures are doubtful" in files[path] for path in (PAGE, README))


def test_the_record_of_this_machine_has_no_path_or_host_name() -> None:
    values = [str(value) for value in msgspec.structs.astuple(Run.begin())]
    assert socket.gethostname() not in values
    assert not any(str(ROOT) in value for value in values)


def test_missing_or_damaged_results_are_refused(tree: Pages) -> None:
    (tree.results / "paths.json").write_text("{", encoding="utf-8")
    assert_refused(tree, "no result of paths; run `python -m bench paths`", "paths")
    tree.forget("tunnels")
    assert_refused(tree, "no result of tunnels;", "tunnels")
    assert_refused(tree, "there are no results")


def test_tunnels_from_another_machine_leave_the_unencrypted_results_alone(tree: Pages) -> None:
    tree.publish()
    kept = ("machine", "unencrypted", "settings", "paths")
    before = [tree.region(name) for name in kept]
    tree.keep("tunnels", samples.tunnels(), replace(RUN, commit="def456", cpu="6502"))
    tree.publish("tunnels")
    assert [tree.region(name) for name in kept] == before
    assert "(commit def456).\nMachine: 6502" in tree.region("tunnels")
    encrypted, unencrypted = tree.files()[README].split("<!-- unencrypted -->")
    assert "(6502, 2 cores)" in encrypted
    assert "(Z80, 2 cores)" in unencrypted


@pytest.mark.parametrize(
    "text", ["", "<!-- encrypted -->\n", "<!-- /encrypted -->\n<!-- encrypted -->\n", MARKS * 2]
)
def test_wrong_marks_are_refused(tree: Pages, text: str) -> None:
    (tree.root / README).write_text(text, encoding="utf-8")
    assert_refused(tree, "README.md needs one line <!-- encrypted -->", "tunnels")
