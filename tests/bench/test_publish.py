"""Tests of publishing made-up results into a copy of the performance page and a small README."""

from __future__ import annotations

import shutil
import socket
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from xml.etree import ElementTree as ET

import msgspec
import pytest
from msgspec.structs import replace

from bench.environment import ROOT, Run
from bench.node.commands import CommandResult
from bench.parts import PARTS
from bench.policy.export import ExportResult
from bench.policy.size import SizeResult
from bench.publish.files import PAGE, README, PublishError, publish
from bench.system.families import FamilyResult
from bench.wan.run import WanResult
from tests.bench.samples import attach_result, cipher_result, system_result

RUN = Run(datetime(2001, 2, 3, 4, 5, tzinfo=UTC), 1.0, "9.8.7", "abc123", "Z80", "6.1", 2, "3.11")
CLUSTER = CommandResult([0.01], {"ps": [0.25]})
MARKS = "".join(
    f"<!-- {name} -->\nold rows\n<!-- /{name} -->\n" for name in ("encrypted", "unencrypted")
)
SVG = "{http://www.w3.org/2000/svg}"


@dataclass
class PagesAndResults:
    """A tree with pages, and a directory with results."""

    root: Path
    results: Path

    def keep(self, part: str, result: object, run: Run = RUN) -> None:
        PARTS[part].keep(self.results, result, run)

    def publish(self, *names: str) -> list[str]:
        return publish(self.results, self.root, names)

    def files(self) -> dict[Path, str]:
        found = (path for path in self.root.rglob("*") if path.is_file())
        return {path.relative_to(self.root): path.read_text(encoding="utf-8") for path in found}

    def region(self, name: str) -> str:
        return self.files()[PAGE].split(f"<!-- {name} -->")[1].split(f"<!-- /{name} -->")[0]

    def refuses(self, message: str, *names: str) -> None:
        before = self.files()
        with pytest.raises(PublishError, match=message):
            self.publish(*names)
        assert self.files() == before


@pytest.fixture
def tree(tmp_path: Path) -> PagesAndResults:
    made = PagesAndResults(tmp_path / "tree", tmp_path / "results")
    (made.root / PAGE).parent.mkdir(parents=True)
    made.results.mkdir()
    shutil.copy(ROOT / PAGE, made.root / PAGE)
    (made.root / README).write_text(f"before\n{MARKS}after\n", encoding="utf-8")
    made.keep("system", system_result())
    made.keep("ciphers", cipher_result())
    return made


def test_the_readme_gets_headlines_and_the_weakest_rows(tree: PagesAndResults) -> None:
    tree.publish()
    text = tree.files()[README]
    assert text.startswith("before\n<!-- encrypted -->\n")
    assert text.endswith("\n<!-- /unencrypted -->\nafter\n")
    assert "old rows" not in text
    assert [line for line in text.splitlines() if line.startswith("| ")] == [
        "| Encrypted (default) | Weftnet | wireguard-go | Ratio |",
        "| TCP, 1 stream, Gbit/s | 8.0 | 4.0 | 2.00 |",
        "| Requests/s | 800 | 500 | 1.60, the weakest |",
        "| Round-trip time during 16 TCP streams, ms (**lower is better**) | 1.5 | 30.0 | 0.05 |",
        "| Unencrypted | Weftnet | Kernel VXLAN | Ratio |",
        "| TCP, 1 stream, Gbit/s | 8.0 | 20.0 | 0.40 |",
        "| TCP, 4 streams, Gbit/s | 6.0 | 20.0 | 0.30, the weakest |",
    ]
    assert "Without the NIC's tunnel offload, the ratio for TCP is " in text


def test_ipv6_is_published_next_to_kernel_vxlan_over_ipv6(tree: PagesAndResults) -> None:
    others = ("clear", "gcm", "gcm-tcp6", "underlay6", "underlay6-tcp6")
    ours = {"clear-tcp6": [6.0]} | {name: [10.0] for name in others}
    tree.keep("families", FamilyResult(ours, {"vxlan6": [20.0], "vxlan6-tcp6": [8.0]}))
    tree.publish()
    assert "TCP by IPv6 over IPv6 ÷ kernel VXLAN over IPv6 | 1.25 |" in tree.region("families")
    assert "TCP by IPv4 over IPv6 ÷ kernel VXLAN over IPv6 | 0.50 |" in tree.region("families")


def test_latency_under_load_is_published_for_every_path_and_rival(tree: PagesAndResults) -> None:
    tree.publish()
    regions = (tree.region(name).strip() for name in ("loaded", "encrypted-loaded"))
    rows = [row for region in regions for row in region.splitlines()[2:]]
    assert len(rows) == 11
    assert "| Weftnet, fast path | 0.20 | 0.30 | 0.25 to 0.90 | 16.0 |" in rows
    assert "| wireguard-go | 0.80 | 30.00 | 30.00 to 30.00 | 4.0 |" in rows
    assert "| 3.00 | 2.00 to 4.00 | `gcm_loaded_rtt_over_idle` |" in tree.region("loaded-ratios")
    assert "| 0.05 | 0.03 to 0.07 | `gcm_loaded_rtt_over_wireguard_go` |" in tree.files()[PAGE]


def test_the_page_gets_results_machine_and_versions(tree: PagesAndResults) -> None:
    tree.publish()
    text = tree.files()[PAGE]
    for expected in (
        "`python -m bench system` on 2001-02-03",
        "Z80, 2 cores, Linux 6.1",
        "Weftnet 9.8.7 (commit abc123)",
        "| Weftnet, anyio pipeline | 4.0 | 10,000 | 3,000 | 30,000 | 3.0 | 100,000 | 45,000 |",
        "| 1.50 | 1.25 to 1.75 | `udp1382_pps_over_vxlan` |",
        "| 1.50 | 1.25 to 1.75 | `udp_large_over_vxlan` |",
        "| 0.80 | 0.75 to 0.90 | `gcm_rr_over_nebula` |",
        "| minimal tunnel (the limit) | 10.0 | 901 |",
        "| 0.80 | 0.80 to 0.89 | `gcm_tcp1_over_limit` |",
        "| Weftnet, no flow cache | 6.4 | 16,000 |",
        "| plain bridge | 20.0 | 40,000 | 80,000 |",
        "| From a container to a ClusterIP Service | 15,000 | 10,000 |",
        "ClusterIP Service ÷ with --no-flow-cache | 1.50 |",
        "| From host to host, outside the overlay | 47,000 | 50,000 |",
        "on the uplink ÷ without | 0.94 |",
        "Redis 7.6.5.",
        "| wireguard-go | 4.0 | 500 | 100 | 1,000 | 40 |",
        "| Nebula without offloads | 2.0 |",
        "| Nebula | `v1.2.3` | go1.2.3 | TSO off (1,410)",
        "÷ Nebula without offloads | 4.00 | 4.00 to 8.00 | `gcm_tcp1_over_nebula` |",
    ):
        assert expected in text
    assert "figures are doubtful" not in text


def test_a_second_publication_changes_nothing(tree: PagesAndResults) -> None:
    tree.publish()
    first = tree.files()
    tree.publish()
    assert tree.files() == first


def test_the_charts_are_linked_and_their_bars_are_to_scale(tree: PagesAndResults) -> None:
    tree.publish()
    files = tree.files()
    charts = [path for path in files if path.suffix == ".svg"]
    assert len(charts) == 3
    assert all(f"({path.relative_to(PAGE.parent)})" in files[PAGE] for path in charts)
    svg = ET.fromstring(files[PAGE.parent / "benchmarks/unencrypted.svg"])
    widths = [float(bar.attrib["width"]) for bar in svg.iter(f"{SVG}rect")][:6]
    assert [21 * width / widths[0] for width in widths] == pytest.approx(
        [21, 20, 8, 6.4, 8, 4], abs=0.02
    )


def test_another_part_of_the_same_commit_is_published_with_its_date(tree: PagesAndResults) -> None:
    tree.keep("commands", CLUSTER, replace(RUN, began=RUN.began.replace(day=1)))
    tree.publish()
    text = tree.files()[PAGE]
    assert "| 25.0 | 25.0 to 25.0 | `commands_over_python` |" in text
    assert "`python -m bench commands` on 2001-02-01" in text


def test_large_policies_and_exports_are_published(tree: PagesAndResults) -> None:
    tree.keep("policy-size", SizeResult([2.0, 3.0, 4.0], [0.5], [1.25]))
    tree.keep("export", ExportResult({}, {"yaml": 90.0, "json": 70.0}, {"yaml": 8.0, "json": 1.0}))
    tree.publish()
    text = tree.files()[PAGE]
    assert "| 3.00 s | 2.00 to 4.00 | `policy_large_s` |" in text
    assert "| 1.25 ms | 1.25 to 1.25 | `policy_round_150k_ms` |" in text
    assert "| 90.00 MB |  | `explain_5000_rss_mb` |" in text


@pytest.mark.parametrize("other", ["commit", "cpu", "kernel"])
def test_a_part_of_other_code_or_another_machine_names_its_own_run(
    tree: PagesAndResults, other: str
) -> None:
    tree.keep("commands", CLUSTER, replace(RUN, **{other: "elsewhere"}))
    tree.publish()
    assert "elsewhere" in tree.region("commands")
    assert "elsewhere" not in tree.region("system")


def test_a_machine_is_named_once_and_a_section_that_stays_keeps_its_own(
    tree: PagesAndResults,
) -> None:
    tree.keep("commands", CLUSTER)
    tree.publish()
    assert tree.files()[PAGE].count("Z80") == 1
    PARTS["commands"].forget(tree.results)
    newer = replace(RUN, cpu="6502", kernel="6.12.3-local")
    tree.keep("system", system_result(), newer)
    tree.keep("ciphers", cipher_result(), newer)
    tree.publish()
    assert tree.files()[PAGE].count("6502") == 1
    assert "6502, 2 cores, Linux 6.12.3, Python 3.11." in tree.region("machine")
    assert tree.region("commands").count("Machine: Z80") == 1


def test_a_part_without_a_result_keeps_what_was_published(tree: PagesAndResults) -> None:
    tree.keep("commands", CLUSTER)
    tree.publish()
    before = tree.files()
    PARTS["commands"].forget(tree.results)
    tree.publish()
    assert tree.files() == before


def test_one_part_is_published_without_the_others(tree: PagesAndResults) -> None:
    tree.refuses("no result of wan; run `python -m bench wan`", "ciphers", "wan")
    tree.refuses("unknown part lan", "lan")
    shares = ("uplink", "reassembly", "stream", "lossy")
    keys = (*(f"wan_{each}_arrived" for each in shares), "wan_mtu_kept", "idle_pair_bytes_per_s")
    rounds = {key: {"weft": [0.995], "vxlan": [1.0], "wireguard_go": [0.4]} for key in keys}
    rounds["route_change_ms"] = {"weft": [1500.0], "vxlan": [20.0], "wireguard_go": [21.0]}
    tree.keep("wan", WanResult(rounds))
    before = tree.region("encrypted"), tree.files()[README]
    tree.publish("wan")
    assert "twice a second | 99.5 % | 100.0 % | 40.0 % |" in tree.region("wan-lines")
    assert "| 1,500 | 20 | 21 |" in tree.region("wan-lines")
    assert "| 0.995 | 0.995 to 0.995 | `wan_bursts_arrived` |" in tree.region("wan")
    assert (tree.region("encrypted"), tree.files()[README]) == before


def test_each_figure_appears_once_under_its_subject(tree: PagesAndResults) -> None:
    tree.publish()
    for key, region in (
        ("rr_over_vxlan", "vxlan-ratios"),
        ("rtt_over_vxlan_us", "latency"),
        ("router_rss_mb", "system"),
        ("tcp1_gcm_over_plain", "cipher-cost"),
        ("gcm_tcp1_over_limit", "limit"),
    ):
        assert f"`{key}`" in tree.region(region)
        assert tree.files()[PAGE].count(f"`{key}`") == 1


def test_the_page_has_a_region_for_every_part(tree: PagesAndResults) -> None:
    assert [name for name in PARTS if f"`python -m bench {name}`" not in tree.region(name)] == []


def test_a_result_without_the_record_of_its_run_is_left_out(tree: PagesAndResults) -> None:
    tree.publish()
    before = tree.region("commands")
    (tree.results / "commands.json").write_bytes(msgspec.json.encode(CLUSTER))
    assert tree.publish()[0] == "left out commands: its run was not recorded"
    assert tree.region("commands") == before


def test_a_busy_machine_and_uncommitted_changes_are_named(tree: PagesAndResults) -> None:
    run = replace(RUN, commit="abc123+", busy_before_percent=50.0)
    tree.keep("system", system_result(), run)
    tree.keep("ciphers", cipher_result(), run)
    tree.publish()
    files = tree.files()
    assert "commit abc123 with uncommitted changes" in files[PAGE]
    assert all("figures are doubtful" in files[path] for path in (PAGE, README))


def test_the_record_of_this_machine_has_no_path_or_host_name() -> None:
    values = [str(value) for value in msgspec.structs.astuple(Run.begin())]
    assert socket.gethostname() not in values
    assert not any(str(ROOT) in value for value in values)


@pytest.mark.parametrize("part", ["system", "ciphers"])
def test_a_missing_or_damaged_result_is_refused(tree: PagesAndResults, part: str) -> None:
    (tree.results / f"{part}.json").write_text("{", encoding="utf-8")
    tree.refuses(f"no result of {part}; run `python -m bench {part}`", part)
    PARTS[part].forget(tree.results)
    tree.refuses(f"no result of {part};", part)


def test_no_results_at_all_are_refused(tree: PagesAndResults) -> None:
    for part in PARTS.values():
        part.forget(tree.results)
    tree.refuses("there are no results")


def test_ciphers_from_another_machine_leave_the_unencrypted_results_alone(
    tree: PagesAndResults,
) -> None:
    tree.publish()
    kept = ("machine", "unencrypted", "loaded", "settings", "system")
    before = [tree.region(name) for name in kept]
    tree.keep("ciphers", cipher_result(), replace(RUN, commit="def456", cpu="6502"))
    tree.publish("ciphers")
    assert [tree.region(name) for name in kept] == before
    assert "(commit def456).\nMachine: 6502" in tree.region("ciphers")
    encrypted, unencrypted = tree.files()[README].split("<!-- unencrypted -->")
    assert "(6502, 2 cores)" in encrypted
    assert "(Z80, 2 cores)" in unencrypted


def test_the_cost_of_containers_and_the_bursts_have_their_tables(tree: PagesAndResults) -> None:
    tree.keep("attach", attach_result())
    tree.publish("attach")
    assert "| 2.00 | 1.25 to 3.50 | `attach_cpu_250_over_2` |" in tree.region("attach-cpu")
    assert "| 0.996 |  | `burst_add_share` |" in tree.region("bursts")
    assert "`attach_median_ms`" in tree.region("attach")


@pytest.mark.parametrize(
    "text", ["", "<!-- encrypted -->\n", "<!-- /encrypted -->\n<!-- encrypted -->\n", MARKS * 2]
)
def test_wrong_marks_are_refused(tree: PagesAndResults, text: str) -> None:
    (tree.root / README).write_text(text, encoding="utf-8")
    tree.refuses("README.md needs one line <!-- encrypted -->")
