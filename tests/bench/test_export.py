"""Tests that ``weft policy explain`` can read the cluster export that the benchmark generates."""

from __future__ import annotations

from bench.policy.export import run
from tests.bench.pages import assert_fills_page


def test_both_formats_are_measured() -> None:
    figures = run(pod_count=101)
    file_mb = figures.details["file_mb"]
    assert 1 < file_mb["yaml"] < file_mb["json"]
    assert figures["explain_5000_rss_mb"].value > 10
    assert_fills_page("export", figures)
