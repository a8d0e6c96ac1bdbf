"""The alert rules, evaluated by promtool on test series, and the objects that carry them."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.helm import needs_helm, render
from tests.monitoring.programs import ALERTS, DASHBOARD, program, rendered
from tests.tree import ROOT
from weftnet.contract.warnings import Severity, WarningCode

RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
#: The series of a healthy node among three, with a sample a minute.
HEALTHY = {
    "up{}": "1x60",
    "weft_ready{}": "1x60",
    "weft_peers{}": "3x60",
    "weft_router_uptime_seconds{}": "0+60x60",
    "weave_connection_terminations_total{}": "4x60",
    'weft_peer_degraded{peer="a"}': "0x60",
    'weft_attach_failures_total{operation="attach"}': "2x60",
}


def warning(code: WarningCode) -> str:
    return f'weft_warnings{{code="{code}",severity="{code.severity}"}}'


#: Alert → series of the first node that make it fire, and the minute from which on it does.
FAULTS = {
    "WeftnetDown": ({"up{}": "0x60"}, 5),
    "WeftnetNotReady": ({"weft_ready{}": "0x60"}, 5),
    "WeftnetPartitioned": ({"weft_peers{}": "1x60"}, 10),
    "WeftnetRestarting": ({"weft_router_uptime_seconds{}": "70 10 " * 10}, 7),
    "WeftnetConnectionsFlapping": ({"weave_connection_terminations_total{}": "0+20x60"}, 16),
    "WeftnetPathDegraded": ({f'weft_peer_degraded{{peer="{each}"}}': "1x60" for each in "ab"}, 15),
    "WeftnetAttachFailing": ({'weft_attach_failures_total{operation="attach"}': "0+1x60"}, 16),
}
#: What an update, a restarted peer and one failed pod leave in the series.
PASSING = {
    "up{}": "1 1 0 0 1x56",
    "weft_ready{}": "1 1 _ _ 0 1x55",
    "weft_peers{}": "3 3 _ _ 1 2 3x54",
    "weft_router_uptime_seconds{}": "900 960 _ _ 0+60x56",
    "weave_connection_terminations_total{}": "4 4 _ _ 0 6 20x54",
    'weft_attach_failures_total{operation="attach"}': "0x8 3x50",
    warning(WarningCode.UDP_BLOCKED): "0 0 _ _ 1 1 0x54",
    warning(WarningCode.PEER_UNREACHABLE): "1x10 0x50",
}
LOST = (WarningCode.PEER_UNREACHABLE, WarningCode.OWNER_UNREACHABLE)


def case(name: str, nodes: list[dict[str, str]], firing: dict[int, list[str]]) -> dict[str, Any]:
    """Make a test in which, at each given minute, just the alerts with these labels fire."""
    series = [
        {"series": key.replace("{", f'{{job="weave-net",instance="n{at}",'), "values": values}
        for at, changes in enumerate(nodes)
        for key, values in (HEALTHY | changes).items()
    ]
    checks = [
        {
            "expr": 'count by (alertname, instance, code) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": f"{{{labels}}}", "value": 1} for labels in alerts],
        }
        for minute, alerts in firing.items()
    ]
    return {"name": name, "interval": "1m", "input_series": series, "promql_expr_test": checks}


def warning_case(code: WarningCode) -> dict[str, Any]:
    raised = {warning(code): "1x60"}
    labels = f'code="{code}",alertname='
    if code in LOST:
        return case(code, [raised, raised, {}], {14: [], 15: [f'{labels}"WeftnetPeersLost"']})
    if code.severity is Severity.INFO:
        return case(code, [raised], {20: []})
    alert, minute = ("Error", 5) if code.severity is Severity.ERROR else ("Warning", 15)
    return case(
        code, [raised], {minute - 1: [], minute: [f'{labels}"Weftnet{alert}",instance="n0"']}
    )


def test_each_alert_fires_for_its_fault_alone(tmp_path: Path) -> None:
    cases = [
        case("passing", [PASSING, {}, {}], {minute: [] for minute in range(50)}),
        case("absent", [], {14: [], 15: ['alertname="WeftnetAbsent"']}),
        *map(warning_case, WarningCode),
    ]
    for alert, (series, minute) in FAULTS.items():
        firing = {minute - 1: [], minute: [f'alertname="{alert}",instance="n0"']}
        cases.append(case(alert, [series, {}, {}], firing))
    assert set(re.findall(r"Weftnet\w+", str(cases))) == {each["alert"] for each in RULES}
    tests = tmp_path / "tests.yaml"
    tests.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": cases}))
    for words in (("check", "rules", str(ALERTS)), ("test", "rules", str(tests))):
        argv = [program("promtool"), *words]
        done = subprocess.run(argv, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_manual_lists_each_alert() -> None:
    page = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
    listed = re.findall(r"(?m)^\| `(Weftnet\w+)` \| (\w+) \|.*\| ?(\d*)(?: min)? \|$", page)
    assert listed == [
        (each["alert"], each["labels"]["severity"], each.get("for", "").removesuffix("m"))
        for each in RULES
    ]


@needs_helm
def test_the_chart_carries_the_files_and_the_values() -> None:
    found = rendered(
        port=9782,
        podMonitor={"interval": "1m", "labels": {"release": "one"}},
        rules={"labels": {"release": "two"}},
        dashboard={"namespace": "grafana"},
    )
    monitor, rules, dashboard = (
        found[each] for each in ("PodMonitor", "PrometheusRule", "ConfigMap")
    )
    assert rules["spec"] == yaml.safe_load(ALERTS.read_text())
    assert dashboard["data"] == {"weftnet.json": DASHBOARD.read_text()}
    assert dashboard["metadata"]["namespace"] == "grafana"
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert [each["metadata"]["labels"]["release"] for each in (monitor, rules)] == ["one", "two"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["interval"] == "1m"
    assert "$1:9782" in [each.get("replacement") for each in endpoint["relabelings"]]
    off = render({"metrics": {"enabled": False, "podMonitor": {"enabled": True}}})
    assert "PodMonitor/weave-net" not in off
