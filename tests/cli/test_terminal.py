"""Tests that output has colours and headings only on a terminal."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from weftnet.cli import terminal
from weftnet.cli.commands import networks

_PAGE = "    Router: ready (pid 1)\n   Warning: no password\n"
_ROWS: list[dict[str, Any]] = [
    {"Container": "ab" * 32, "Label": "shop/web-0", "Mac": "02:00:00:00:00:01", "Addresses": []},
    {"Container": "c1", "Label": "", "Mac": "02:00:00:00:00:02", "Addresses": ["10.32.0.2/12"]},
]


@pytest.fixture
def _terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)


def test_scripts_get_plain_lines() -> None:
    assert terminal.highlight(_PAGE) == _PAGE
    assert networks.format_rows(_ROWS).splitlines()[1] == "c1 02:00:00:00:00:02 10.32.0.2/12"


@pytest.mark.usefixtures("_terminal")
def test_terminals_get_colours_and_a_heading(monkeypatch: pytest.MonkeyPatch) -> None:
    assert terminal.highlight(_PAGE) == (
        "    Router: \x1b[32mready\x1b[0m (pid 1)\n\x1b[33m   Warning: no password\x1b[0m\n"
    )
    assert terminal.highlight("fail  nft  missing") == "\x1b[31mfail\x1b[0m  nft  missing"
    monkeypatch.setenv("NO_COLOR", "1")
    assert terminal.highlight(_PAGE) == _PAGE
    assert networks.format_rows(_ROWS).splitlines() == [
        "NETWORK  CONTAINER   ADDRESSES     ID            MAC",
        "-        c1          10.32.0.2/12  c1            02:00:00:00:00:02",
        "-        shop/web-0  -             abababababab  02:00:00:00:00:01",
    ]


def test_attachments_as_lines() -> None:
    attached = {
        "Expose": {"Mac": "ce:01:00:00:00:01", "Addresses": ["10.32.0.1/12"]},
        "Attachments": [
            {"Container": "ab" * 32, "Mac": "02:00:00:00:00:01", "Addresses": ["10.32.0.2/12"]},
            {"Container": "web1", "Mac": "02:00:00:00:00:02", "Addresses": []},
        ],
    }
    assert networks.format_rows(networks.rows_of(attached)).splitlines() == [
        "weave:expose ce:01:00:00:00:01 10.32.0.1/12",
        "abababababab 02:00:00:00:00:01 10.32.0.2/12",
        "web1 02:00:00:00:00:02",
    ]
