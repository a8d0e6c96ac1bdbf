"""Tests of how status, report, metrics and the web UI show the flow cache."""

from __future__ import annotations

import io
from contextlib import redirect_stdout
from typing import Any

import pytest
from msgspec.structs import replace

from tests.api.views import THEM, decoded, forwarder, node
from tests.ui.views import details, overview
from weftnet.api.node_view import NodeView
from weftnet.api.views import report, status
from weftnet.api.views.metrics import exposition
from weftnet.api.views.report import build
from weftnet.cli.render import print_report
from weftnet.contract.ipc import FlowCacheReport
from weftnet.contract.report import from_json
from weftnet.doctor.reported import _flow_cache as examine

REFUSED = {f"veth{number}": f"veth{number} has the qdisc tbf" for number in range(5)}


def caching(not_cached: str = "", **fields: Any) -> NodeView:
    view = node(forwarders=(forwarder(overlay="fastdp", not_cached=not_cached),))
    return replace(view, report=replace(view.report, flow_cache=FlowCacheReport(**fields)))


def tables(view: NodeView) -> str:
    with redirect_stdout(io.StringIO()) as out:
        print_report(from_json(decoded(view)))
    return out.getvalue()


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"flows": 2, "packets": 70}, "enabled, 2 flows, 70 packets"),
        ({"reason": "--no-flow-cache is set"}, "disabled: --no-flow-cache is set"),
        (
            {"refused_ports": REFUSED},
            (
                "enabled, 0 flows, 0 packets; ports left out: veth0 has the qdisc tbf; "
                "veth1 has the qdisc tbf; veth2 has the qdisc tbf; 2 more in weft report"
            ),
        ),
    ],
)
def test_status_web_ui_and_doctor_agree(fields: dict[str, Any], text: str) -> None:
    view = caching(**fields)
    assert f"\n      FlowCache: {text}\n" in status.summary(build(view))
    assert details(overview(view))["Flow cache"] == text
    assert [each.detail for each in examine(decoded(view))] == [text]
    assert f"flow cache {text.partition(';')[0]}\n" in tables(view)


def test_the_report_names_every_port() -> None:
    view = caching(refused_ports=REFUSED)
    assert tables(view).count("has the qdisc tbf") == len(REFUSED)
    ports = report.summary(build(view))["Router"]["FlowCache"]["RefusedPorts"]
    assert {each["Interface"]: each["Reason"] for each in ports} == REFUSED


def test_names_of_other_programs_are_escaped() -> None:
    view = caching('"a\x1b', reason="chain \x1b[2J")
    assert "\x1b" not in status.summary(build(view)) + tables(view)
    assert status.connections(build(view)).endswith(' not-cached="\'a\\x1b"\n')


@pytest.mark.parametrize(
    ("reason", "attribute", "shown"),
    [("", "cached=true", "used"), ("no route", 'not-cached="no route"', "not used: no route")],
)
def test_each_neighbour(reason: str, attribute: str, shown: str) -> None:
    view = caching(reason)
    assert status.connections(build(view)).endswith(f" mtu=1438 {attribute}\n")
    assert details(overview(view), THEM)["Flow cache"] == shown
    whole = decoded(view)
    for record in (*whole["Forwarders"], *whole["Router"]["Connections"]):
        assert (record["Cached"], record["NotCached"]) == (not reason, reason or None)
    assert examine(whole)[0].detail.endswith("peers left out: no route") == bool(reason)


def test_metrics() -> None:
    lines = (
        exposition(build(caching(flows=2, packets=70, refused_ports=REFUSED))).decode().splitlines()
    )
    samples = (line.split() for line in lines if "flow_cache" in line and line[0] != "#")
    assert {name.partition("{")[0]: float(value) for name, value in samples} == {
        "weft_flow_cache_enabled": 1,
        "weft_flow_cache_flows": 2,
        "weft_flow_cache_packets_total": 70,
        "weft_flow_cache_refused_ports": 5,
        "weft_peer_flow_cache": 1,
    }
