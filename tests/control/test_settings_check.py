"""Tests of the warning that the settings file differs from the running node's settings."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from weftnet.control.settings_check import SettingsCheck
from weftnet.options.settings import Settings

pytestmark = pytest.mark.anyio


def check_of(path: Path) -> SettingsCheck:
    return SettingsCheck(Settings.of(["--mtu=1400", "h2"], {"WEAVE_PASSWORD": "hush"}, str(path)))


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ('# saved again\r\nWEAVE_PASSWORD=hush\r\nWEFT_ARGS="h2 --mtu 1400"\r\n', ""),
        ('WEAVE_PASSWORD=hush2\nWEFT_ARGS="h2 --mtu 1400"', "running node in: WEAVE_PASSWORD;"),
        (None, "running node in: --mtu, peers, WEAVE_PASSWORD;"),
        ("WEAVE_PASSWORD=hush\nWEFT_ARGS: h2", "next start will fail"),
    ],
)
async def test_the_file_is_compared(tmp_path: Path, content: str | None, text: str) -> None:
    if content is not None:
        (tmp_path / "weft.env").write_text(content)
    found = "".join(map(str, await check_of(tmp_path / "weft.env").warnings()))
    assert text in found if text else not found
    assert "hush" not in found


async def test_a_file_that_blocks_holds_up_neither_status_nor_further_threads(tmp_path: Path):
    os.mkfifo(path := tmp_path / "weft.env")
    check = check_of(path)
    try:
        assert await check.warnings() == []
        threads = len(os.listdir("/proc/self/task"))  # noqa: PTH208
        assert await check.warnings() == []
        assert len(os.listdir("/proc/self/task")) <= threads  # noqa: PTH208
    finally:
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))
