"""The writing of the published files. Of a page only the marked regions change.

A region lies between a line ``<!-- NAME -->`` and a line ``<!-- /NAME -->``. The regions of a part
without a result stay as they are, with the date and the commit of their own run. The performance
page names the machine of ``system`` once, and a section names its own only if that is another.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bench.figures import Figures
from bench.parts import PARTS
from bench.publish import content
from bench.publish.selection import REQUIRED, PublishError, select

PAGE: Final = Path("docs/benchmarks.md")
README: Final = Path("README.md")
_RUN_ON_USUAL_MACHINE: Final = re.compile(
    rf"(?m)^`python -m bench \S+` on .*\n(?!{content.MACHINE})"
)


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
    _write(root, {PAGE: _performance_page(root, content.part_regions(name, figures, record, {}))})
    return [f"published {name} in {PAGE}"]


def publish(results: Path, root: Path) -> list[str]:
    """Write the results in the directory ``results`` into the tree ``root``; return what to say.

    Raises:
        PublishError: results or marks are missing, and no file was changed; or a write failed.
    """
    found = select(results)
    files = {PAGE.parent / name: svg for name, svg in content.charts(found).items()}
    files[PAGE] = _performance_page(root, content.page_regions(found))
    headlines = {"results": content.readme_results(found)}
    files[README] = _with_regions(README, _read(root, README), headlines)
    _write(root, files)
    return [
        *(f"left out {name}: its run was not recorded" for name in found.unrecorded),
        f"published {', '.join(found.runs)} in {', '.join(map(str, files))}",
    ]
