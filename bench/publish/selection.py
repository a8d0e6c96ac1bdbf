"""The choice of the kept results that may be published together.

``bench/results`` has the last result of each part, however old. Only those of the same commit on
the same machine as the data path's belong on one page.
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
    """The results to publish. ``runs`` and ``left_out`` (the reasons) are keyed by part."""

    system: SystemResult
    ciphers: CipherResult
    figures: Figures
    runs: dict[str, Run]
    left_out: dict[str, str]

    @property
    def run(self) -> Run:
        """The run of the system part, whose code and machine all others share."""
        return self.runs["system"]


def select(directory: Path) -> Selection:
    """Read the results in ``directory`` that belong together.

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
    left_out = {}
    figures = Figures()
    for name, result in results.items():
        if result is None:
            continue
        if name not in runs:
            left_out[name] = "its run was not recorded"
        elif differences := runs[name].differences(runs["system"]):
            left_out[name] = f"its run differs from that of system in {', '.join(differences)}"
            del runs[name]
        else:
            PARTS[name].add(figures, result)
    if "ciphers" in left_out:
        raise PublishError(f"ciphers: {left_out['ciphers']}; {_REMEDY}")
    return Selection(results["system"], results["ciphers"], figures, runs, left_out)
