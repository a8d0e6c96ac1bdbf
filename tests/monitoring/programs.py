"""Helpers that find Prometheus and promtool, and render the chart's files for them."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.helm import CHART, render
from tests.tree import ROOT

ALERTS = CHART / "files" / "alerts.yaml"
DASHBOARD = CHART / "files" / "dashboard.json"
_PLACES = ("packages/prometheus/usr/bin", "packages/promtool/usr/bin")


def program(name: str) -> str:
    """Return the path of a program; skip the test without it."""
    places = [*(str(ROOT / "build" / each) for each in _PLACES), *os.get_exec_path()]
    if (found := shutil.which(name, path=os.pathsep.join(places))) is None:
        pytest.skip(f"{name} is missing; run tools/setup.sh test")
    return found


def alerts(
    directory: Path, series: Mapping[str, str], minutes: Iterable[int] = (30,), rules: Path = ALERTS
) -> dict[int, list[dict[str, str]]]:
    """Evaluate the rules on series with a sample a minute; return the alerts at these minutes.

    Each has its labels, with ``alertstate``. One that fires also has its ``summary``.
    """
    minutes = list(minutes)
    names = re.findall(r"- alert: (\w+)", rules.read_text())
    # promtool shows a result only where it differs from the expected one, which is none
    test = {
        "interval": "1m",
        "input_series": [{"series": key, "values": values} for key, values in series.items()],
        "promql_expr_test": [{"expr": "ALERTS", "eval_time": f"{at}m"} for at in minutes],
        "alert_rule_test": [
            {"alertname": name, "eval_time": f"{at}m"} for at in minutes for name in names
        ],
    }
    file = directory / "tests.yaml"
    file.write_text(json.dumps({"rule_files": [str(rules)], "tests": [test]}))
    argv = [program("promtool"), "test", "rules", str(file)]
    done = subprocess.run(argv, check=False, capture_output=True, text=True)
    output = done.stdout + done.stderr
    heading, *parts = re.split(r'(?:expr: "ALERTS"|alertname: \w+), time: (\w+),', output)
    assert re.search(r"(SUCCESS|FAILED:)\s*$", heading), output
    assert not re.search(r"err:|error expanding", output), output
    found: dict[int, list[dict[str, str]]] = {at: [] for at in minutes}
    summaries = {}
    for time, text in zip(parts[::2], parts[1::2], strict=True):
        at = sum(
            int(n) * (60 if unit == "h" else 1) for n, unit in re.findall(r"(\d+)([hm])", time)
        )
        found[at] += map(_labels, re.findall(r'\{__name__="ALERTS", (.*?)\}', text))
        for labels, notes in re.findall(r"Labels:(.*)\n\s*Annotations:(.*)", text):
            summaries[at, frozenset(_labels(labels).items())] = _labels(notes)["summary"]
    for at, labelled in found.items():
        for each in (each for each in labelled if each["alertstate"] == "firing"):
            key = frozenset(each.items() - {("alertstate", "firing")})
            each["summary"] = summaries[at, key]
    return found


def _labels(text: str) -> dict[str, str]:
    return dict(re.findall(r'(\w+)="([^"]*)"', text))


def in_short(found: Iterable[Mapping[str, str]]) -> list[str]:
    """Return name, code and host of each alert, having checked that its summary names the host."""
    lines = []
    for each in found:
        host = each.get("nickname", "").removeprefix("(none)")
        assert host in each.get("summary", host), each
        words = (each["alertname"].removeprefix("Weftnet"), each.get("code"), host)
        lines.append(" ".join(filter(None, words)))
    return sorted(lines)


def rendered(**metrics: Any) -> dict[str, Any]:
    """Return the chart's objects for monitoring by their kind, given values of ``metrics``."""
    on = {"enabled": True}
    values = {each: on | metrics.pop(each, {}) for each in ("podMonitor", "rules", "dashboard")}
    found = render({"metrics": values | metrics}, "--show-only=templates/monitoring.yaml")
    return {each["kind"]: each for each in found.values()}
