"""Tests that the page "When something fails" matches the faults that tests/faults checks."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import Page
from tests.faults.services import Service
from tests.faults.table import FAULTS

_PAGE = Page("troubleshoot/failures.md")
_ROWS = [
    cells
    for line in _PAGE.text.splitlines()
    if len(cells := [each.strip() for each in line.split("|")[1:-1]]) == 5
    and cells[0] not in ("Fault", "---")
]


def test_the_page_has_the_tested_faults_and_no_others() -> None:
    assert [cells[0] for cells in _ROWS] == list(FAULTS)


def test_the_page_explains_each_service() -> None:
    assert all(f"\n| {each} | " in _PAGE.text for each in Service)


@pytest.mark.parametrize("cells", _ROWS, ids=lambda cells: cells[0])
def test_a_row_says_what_stops_and_what_the_doctor_reports(cells: list[str]) -> None:
    name, goes_on, stops, reports, _ = cells
    for fault in FAULTS[name]:
        assert {each for each in Service if each in stops} == set(fault.stops)
        assert goes_on.startswith("all else" if fault.stops else "everything")
        if (finding := fault.finding) is None:
            assert reports == "no failure"
        else:
            state, *subjects = re.findall(r"`(.+?)`", reports)
            assert state == finding.state
            assert all(re.fullmatch(finding.subject, each) for each in subjects)
