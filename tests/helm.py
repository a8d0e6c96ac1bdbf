"""Helpers that render the Helm chart with the real helm."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.tree import ROOT

HELM = ROOT / "build/conda/bin/helm"
CHART = ROOT / "deploy/helm/weftnet"
needs_helm = pytest.mark.skipif(not HELM.exists(), reason="needs helm in build/conda")


def template(
    values: dict[str, Any], *options: str, chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    command = (HELM, "template", "weftnet", chart, *options, "--values=-")
    return subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, check=False
    )


def render(values: dict[str, Any], *options: str, chart: Path = CHART) -> dict[str, Any]:
    """Return the chart's objects by ``kind/name``."""
    done = template(values, *options, chart=chart)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}
