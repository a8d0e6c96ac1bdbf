"""The ways through the code in docs/architecture.md, and what really runs."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

ROOT = Path(__file__).resolve().parents[1]


class Trace:
    """The product's files whose functions run, in all threads that start while it is in force.

    Files that begin with one of ``elsewhere`` are left out.
    """

    def __init__(self, *elsewhere: str) -> None:
        self.on = False
        self.files: dict[str, None] = {}
        self._others = ("/", "<", *elsewhere)

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if self.on and event == "call":
            file = frame.f_code.co_filename.removeprefix(f"{ROOT}/weftnet/")
            if not file.startswith(self._others):
                self.files[file] = None

    @contextmanager
    def in_force(self) -> Iterator[None]:
        threading.setprofile(self)
        sys.setprofile(self)
        try:
            yield
        finally:
            sys.setprofile(None)
            threading.setprofile(None)


def listed(way: str) -> list[str]:
    """Return the files in the table of the section "The way of ..."."""
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## The way of {way}\n")[2].partition("\n## ")[0]
    return re.findall(r"^\| `([\w/]+\.\w+)` \|", section, re.MULTILINE)
