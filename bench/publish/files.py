"""Functions that write benchmark results into pages. Only the marked regions of a page change.

A region lies between a line ``<!-- NAME -->`` and a line ``<!-- /NAME -->``. If a benchmark has no
new result, its regions stay unchanged, with the date and the commit of their earlier run.

The performance page names the machine of the measurement ``paths`` once. Another section names its
machine only if that is a different one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.parts import select
from bench.publish import content
from weftnet.base.errors import WeftError

PAGE: Final = Path("docs/benchmarks.md")
README: Final = Path("README.md")
_RUN_ON_USUAL_MACHINE: Final = re.compile(
    rf"(?m)^`python -m bench \S+` on .*\n(?!{content.MACHINE})"
)


class PublishError(WeftError):
    """The error of results or pages that cannot be published as they are."""


def _read(root: Path, page: Path) -> str:
    try:
        return (root / page).read_text(encoding="utf-8")
    except OSError as err:
        raise PublishError(f"cannot read {page}: {err.strerror}") from err


def _with_regions(page: Path, old: str, regions: Mapping[str, str]) -> str:
    """Return a page's text with new content in its regions."""
    lines = old.split("\n")
    for name, text in regions.items():
        marks = [f"<!-- {name} -->", f"<!-- /{name} -->"]
        if [line for line in lines if line in marks] != marks:
            raise PublishError(f"{page} needs one line {marks[0]} and after it one line {marks[1]}")
        begin, end = (lines.index(mark) for mark in marks)
        lines[begin + 1 : end] = ["", text, ""]  # a table needs empty lines around it
    return "\n".join(lines)


def _usual_machine(text: str) -> str:
    """Return the line of the performance page that names the machine of all its sections."""
    if not (found := re.search(rf"<!-- machine -->\s+({content.MACHINE}.*)", text)):
        raise PublishError(f"{PAGE} needs a line that begins with {content.MACHINE!r} at its top")
    return found[1]


def _performance_page(root: Path, regions: Mapping[str, str]) -> str:
    """Return the page with new regions. A section that stays keeps its machine."""
    text = _read(root, PAGE)
    former = _usual_machine(text)
    text = _RUN_ON_USUAL_MACHINE.sub(lambda run: f"{run[0]}{former}\n", text)
    text = _with_regions(PAGE, text, regions)
    return re.sub(rf"(?<=\S)\n{re.escape(_usual_machine(text))}$", "", text, flags=re.MULTILINE)


def _write(root: Path, files: Mapping[Path, str]) -> None:
    for path, text in files.items():
        try:
            (root / path).parent.mkdir(exist_ok=True)
            (root / path).write_text(text, encoding="utf-8")
        except OSError as err:
            raise PublishError(f"cannot write {path}: {err.strerror}") from err


def publish(results: Path, root: Path, names: Sequence[str] = ()) -> str:
    """Write results from the directory ``results`` into the tree ``root``; return what to say.

    Without ``names``, every measurement that has a result is published.

    Raises:
        ConfigError: a name is unknown.
        PublishError: results or marks are missing, and no file was changed; or a write failed.
    """
    new, published = content.Content(), []
    for each in select(names):
        if result := each.read(results):
            new.add(each.name, result.figures, result.run)
            published.append(each.name)
        elif names:
            raise PublishError(
                f"there is no result of {each.name}; run `python -m bench {each.name}` as root"
            )
    if not published:
        raise PublishError("there are no results; run `python -m bench` as root")
    files = {PAGE.parent / name: svg for name, svg in new.charts.items()}
    files[PAGE] = _performance_page(root, new.page)
    if new.readme:
        files[README] = _with_regions(README, _read(root, README), new.readme)
    _write(root, files)
    return f"published {', '.join(published)} in {', '.join(map(str, files))}"
