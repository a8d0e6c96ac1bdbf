"""Tests that ``weft policy explain`` can read the cluster export that the benchmark generates."""

from __future__ import annotations

from bench.figures import Figures
from bench.figures.kubernetes import add_export
from bench.policy.export import run


def test_both_formats_are_measured() -> None:
    result, figures = run(pod_count=101), Figures()
    add_export(figures, result)
    assert 1 < result.file_mb["yaml"] < result.file_mb["json"]
    assert figures.values["explain_5000_rss_mb"] > 10
