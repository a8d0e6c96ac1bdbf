"""The writing of the published files. Of a page only the marked regions change.

A region lies between a line ``<!-- NAME -->`` and a line ``<!-- /NAME -->``. The regions of a part
without a result stay as they are, with the date and the machine of their own run.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bench.figures import Figures
from bench.parts import PARTS
from bench.publish import content
from bench.publish.selection import REQUIRED, PublishError, select

PAGE: Final = Path("docs/benchmarks.md")
README: Final = Path("README.md")


def _with_regions(root: Path, page: Path, regions: Mapping[str, str]) -> str:
    """Return a page's text with new content in its regions."""
    try:
        lines = (root / page).read_text(encoding="utf-8").split("\n")
    except OSError as err:
        raise PublishError(f"cannot read {page}: {err.strerror}") from err
    for name, text in regions.items():
        marks = [f"<!-- {name} -->", f"<!-- /{name} -->"]
        if [line for line in lines if line in marks] != marks:
            raise PublishError(f"{page} needs one line {marks[0]} and after it one line {marks[1]}")
        begin, end = (lines.index(mark) for mark in marks)
        lines[begin + 1 : end] = ["", text, ""]  # a table needs empty lines around it
    return "\n".join(lines)


def _write(root: Path, files: Mapping[Path, str]) -> None:
    for path, text in files.items():
        try:
            (root / path).parent.mkdir(exist_ok=True)
            (root / path).write_text(text, encoding="utf-8")
        except OSError as err:
            raise PublishError(f"cannot write {path}: {err.strerror}") from err


def publish_part(name: str, results: Path, root: Path) -> list[str]:
    """Write the tables of one part into the page, whatever other results there are.

    Raises:
        PublishError: the part has no result or cannot stand alone, or as :func:`publish`.
    """
    if name in REQUIRED:
        raise PublishError(f"{' and '.join(REQUIRED)} are published together; name no part")
    part, figures = PARTS[name], Figures()
    result, record = part.read(results), part.read_run(results)
    if result is None or record is None:
        raise PublishError(f"there is no result of {name}; run `python -m bench {name}` as root")
    part.add(figures, result)
    _write(root, {PAGE: _with_regions(root, PAGE, content.part_regions(name, figures, record, {}))})
    return [f"published {name} in {PAGE}"]


def publish(results: Path, root: Path) -> list[str]:
    """Write the results in the directory ``results`` into the tree ``root``; return what to say.

    Raises:
        PublishError: results or marks are missing, and no file was changed; or a write failed.
    """
    found = select(results)
    files = {PAGE.parent / name: svg for name, svg in content.charts(found).items()}
    files[PAGE] = _with_regions(root, PAGE, content.page_regions(found))
    files[README] = _with_regions(root, README, content.readme_regions(found))
    _write(root, files)
    return [
        *(f"left out {name}: its run was not recorded" for name in found.unrecorded),
        f"published {', '.join(found.runs)} in {', '.join(map(str, files))}",
    ]
