"""The choice of the kept results that may be published.

``bench/results`` has the last result of each part, however old, so each is published with the
record of its own run. ``system`` and ``ciphers`` share the README's table, and must be of one
commit on one machine.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.environment import Run
from bench.figures import Figures
from bench.parts import PARTS
from bench.system.ciphers import CipherResult
from bench.system.run import SystemResult
from weftnet.base.errors import WeftError

#: The parts without which there is no page.
REQUIRED: Final = ("system", "ciphers")
_REMEDY: Final = f"run `python -m bench {' '.join(REQUIRED)}` as root"


class PublishError(WeftError):
    """The error of results or pages that cannot be published as they are."""


@dataclass(slots=True, frozen=True)
class Selection:
    """The results to publish. ``figures`` and ``runs`` are keyed by part."""

    system: SystemResult
    ciphers: CipherResult
    figures: dict[str, Figures]
    runs: dict[str, Run]
    #: The parts that have a result, but no record of its run.
    unrecorded: list[str]


def select(directory: Path) -> Selection:
    """Read the results in ``directory`` whose run was recorded.

    Raises:
        PublishError: a required part has no result, or one of other code or another machine.
    """
    results = {name: part.read(directory) for name, part in PARTS.items()}
    runs = {
        name: run
        for name, part in PARTS.items()
        if results[name] is not None and (run := part.read_run(directory)) is not None
    }
    if missing := [name for name in REQUIRED if name not in runs]:
        raise PublishError(f"there is no result of {' and '.join(missing)}; {_REMEDY}")
    if differences := ", ".join(runs["ciphers"].differences(runs["system"])):
        raise PublishError(
            f"ciphers: its run differs from that of system in {differences}; {_REMEDY}"
        )
    figures = {name: Figures() for name in runs}
    for name, each in figures.items():
        PARTS[name].add(each, results[name])
    unrecorded = [name for name in PARTS if results[name] is not None and name not in runs]
    return Selection(results["system"], results["ciphers"], figures, runs, unrecorded)
