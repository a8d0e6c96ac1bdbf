"""A pytest plugin that keeps the logs of a lab's programs next to the JUnit report.

Each log is in the directory of the test that started the program. A failure shows the end of each
log that grew during the test, even if an earlier test created the lab.
"""

from __future__ import annotations

import os
import re
import time
import zlib
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from weftnet.lab.node import LOGS_VARIABLE

_LINES_SHOWN: Final = 20
_NAME_MAX: Final = 150
_BEGUN: Final = pytest.StashKey[float]()
_directories: list[Path] = []


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose the directory for the logs of a test."""
    if report := item.config.getoption("xmlpath"):
        name = re.sub(r"[^\w.-]+", "_", item.nodeid.removeprefix("tests/"))[:_NAME_MAX]
        name += f"-{zlib.crc32(item.nodeid.encode()):08x}"  # two tests may have come to one name
        _directories.append(Path(report).resolve().parent / "logs" / name)
        os.environ[LOGS_VARIABLE] = str(_directories[-1])
    item.stash[_BEGUN] = time.time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs to the report of a failure."""
    report = yield
    if report.failed:
        for log in _list_logs():
            if log.stat().st_mtime >= item.stash.get(_BEGUN, 0.0) and log.stat().st_size:
                lines = log.read_text(errors="replace").splitlines()[-_LINES_SHOWN:]
                report.sections.append((f"the end of {log}", "\n".join(lines)))
    return report


def pytest_sessionfinish() -> None:
    """Remove the logs of programs that wrote nothing."""
    for log in _list_logs():
        if not log.stat().st_size:
            log.unlink()


def _list_logs() -> list[Path]:
    return sorted({log for each in _directories for log in each.glob("*.log")})
