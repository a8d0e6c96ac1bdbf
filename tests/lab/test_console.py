"""Tests that the console never interprets printed data as markup of the library rich."""

from __future__ import annotations

import io
import re

import pytest
from rich.table import Table

from tests.tree import tracked
from weftnet.lab.demo.console import literal_console


@pytest.mark.parametrize(
    "data", ["ce:ab:00:cd:00:01", "fd00:a:b::100:1", "lost [udp-blocked]", "[/]", "a\\[b] 10.0.0.1"]
)
def test_a_terminal_gets_strings_as_they_are(data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    out = io.StringIO()
    console = literal_console(out)
    assert console.is_terminal
    console.print(data)
    assert out.getvalue() == f"{data}\n"
    table = Table(data, title=data)
    table.add_row(data)
    console.print(table)
    assert out.getvalue().count(data) == 4


def test_the_product_has_no_other_console() -> None:
    other = re.compile(rb"\bConsole\(|get_console|from_markup|rich\.markup|from rich import")
    packages = ("weftnet", "capture", "cni", "crypto", "native", "router")
    sources = tracked(*(f"{package}/*.py" for package in packages))
    assert [path.name for path in sources if other.search(path.read_bytes())] == ["console.py"]
