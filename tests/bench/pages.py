"""A copy of the performance page and a small README, into which tests publish results."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

from bench import report
from bench.environment import ROOT, Run, machine
from bench.figures import Figures
from bench.parts import Result, select
from bench.publish.files import PAGE, README, publish

RUN = Run(datetime(2001, 2, 3, 4, 5, tzinfo=UTC), 1.0, "9.8.7", "abc123", "Z80", "6.1", 2, "3.11")
MARKS = "".join(
    f"<!-- {name} -->\nold rows\n<!-- /{name} -->\n" for name in ("encrypted", "unencrypted")
)


class Pages:
    """A tree with pages, and a directory with results."""

    def __init__(self, directory: Path) -> None:
        self.root, self.results = directory / "tree", directory / "results"
        (self.root / PAGE).parent.mkdir(parents=True)
        self.results.mkdir()
        shutil.copy(ROOT / PAGE, self.root / PAGE)
        (self.root / README).write_text(f"before\n{MARKS}after\n", encoding="utf-8")

    def keep(self, name: str, figures: Figures, run: Run = RUN) -> None:
        (measurement,) = select([name])
        measurement.keep(self.results, Result(run, figures))

    def forget(self, name: str) -> None:
        (self.results / f"{name}.json").unlink()

    def publish(self, *names: str) -> str:
        return publish(self.results, self.root, names)

    def files(self) -> dict[Path, str]:
        found = (path for path in self.root.rglob("*") if path.is_file())
        return {path.relative_to(self.root): path.read_text(encoding="utf-8") for path in found}

    def region(self, name: str) -> str:
        return self.files()[PAGE].split(f"<!-- {name} -->")[1].split(f"<!-- /{name} -->")[0]

    def rows(self) -> set[tuple[str, str]]:
        """Return the region and the key of each published figure."""
        regions = re.findall(r"(?s)<!-- (\S+) -->(.*?)<!-- /\1 -->", self.files()[PAGE])
        return {(name, key) for name, text in regions for key in re.findall(r"`(\w+)` \|\n", text)}


def assert_fills_page(name: str, figures: Figures, but: Collection[str] = ()) -> dict[Path, str]:
    """Print and publish a result; each published figure must stay in its table. Return the files.

    ``but`` has pieces of the keys that a shortened run does not measure.
    """
    report.print_report([figures], machine())
    with tempfile.TemporaryDirectory() as directory:
        pages = Pages(Path(directory))
        before = pages.rows()
        pages.keep(name, figures)
        pages.publish()
        lost = [key for _, key in before - pages.rows()]
        assert [key for key in lost if not any(piece in key for piece in but)] == []
        return pages.files()
