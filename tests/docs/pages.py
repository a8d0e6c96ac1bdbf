"""Helpers that read the examples of the manual, and replay the examples that show output.

An indented block contains only commands. In a ``console`` block, each command follows a prompt
(``$`` or ``[host]$``), and the command's output is below it. With WEFT_RECORD=1, a replay writes
the real output into the page. Output that was shortened with ``…`` is kept if it still matches.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.tree import ROOT

DOCS: Final = ROOT / "docs"
ANY_LINES: Final = "…"
#: A token of ``weft invite``. In a command it stands for the last one that was printed.
TOKEN: Final = "weft1…"

_CONSOLE: Final = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_STEP: Final = re.compile(r"^(?:\[(\w+)\])?\$ (.+)\n((?:(?!(?:\[\w+\])?\$ ).*\n)*)", re.MULTILINE)
#: What differs from run to run: MAC addresses, IDs, versions, numbers, bars, who dialled, and what
#: the kernel offloads.
_VARIABLE: Final = re.compile(
    r"root-[0-9a-f]{8}|(?:[0-9a-f]{2}:){5}[0-9a-f]{2}|\b[0-9a-f]{12,}\b|0x[0-9a-f]+|\d(?:[\d,.]*\d)?(?:e-\d+)?"
    r"(?:\.dev[\w+.]+)?|[█░]+|^->|^<-|^Offloads: .*"
)
_REAL_TOKEN: Final = re.compile(r"weft1[a-z2-7]{60,}")
#: Commands that change nothing, and so may be repeated until the network has converged.
_QUERY: Final = re.compile(
    r"^(?!podman run).*\b"
    r"(weft (status|members|dns-|network (ls|ins)|ps --all)|ping |curl |tcpdump )"
)
_CONVERGENCE_S: Final = 90
_RECORDING_CONVERGENCE_S: Final = 4


@dataclass(frozen=True, slots=True)
class Step:
    """A command of a ``console`` block; ``span`` is the place of its output in the page."""

    host: str
    command: str
    output: str
    span: tuple[int, int]


@dataclass(frozen=True, slots=True)
class Page:
    """A page of the manual, or with ``heading`` one of its second-level sections."""

    name: str
    heading: str = ""

    @property
    def path(self) -> Path:
        return DOCS / self.name

    def section(self, heading: str) -> Page:
        return Page(self.name, heading)

    def _read(self) -> tuple[int, str]:
        whole = self.path.read_text(encoding="utf-8")
        if not self.heading:
            return 0, whole
        start = whole.index(f"\n## {self.heading}\n") + 1
        return start, whole[start:].partition("\n## ")[0]

    @property
    def text(self) -> str:
        return self._read()[1]

    def listings(self, language: str) -> list[str]:
        """Return the fenced blocks of a language."""
        return re.findall(rf"```{language}\n(.*?)```", self.text, re.DOTALL)

    def blocks(self) -> list[list[str]]:
        """Return the lines of each indented block."""
        found = re.findall(r"\n\n((?:    \S.*\n)+)", self.text)
        return [[line.strip() for line in block.splitlines()] for block in found]

    def commands(self, block: int = 0) -> list[str]:
        """Return the commands of an indented block, without their comments."""
        return [re.split(r"  +#", line)[0] for line in self.blocks()[block]]

    def steps(self) -> list[Step]:
        """Return the commands of all ``console`` blocks."""
        offset, text = self._read()
        return [
            Step(step[1] or "", step[2], step[3], (offset + step.start(3), offset + step.end(3)))
            for block in _CONSOLE.finditer(text)
            for step in _STEP.finditer(text, *block.span(1))
        ]

    def replay(self, run: Callable[[Step], str], only: slice = slice(None)) -> None:
        """Run the commands of the ``console`` blocks, and compare the shape of their output."""
        indices = range(len(self.steps()))[only]
        assert indices, f"{self} shows no output"
        recording = bool(os.environ.get("WEFT_RECORD"))
        token = ""
        for index in indices:
            step = self.steps()[index]  # a recording moves the later ones
            wanted = None if recording and step.output.strip() == ANY_LINES else step.output
            timeout_s = _RECORDING_CONVERGENCE_S if recording else _CONVERGENCE_S
            deadline = time.monotonic() + (timeout_s if _QUERY.match(step.command) else 0)
            while True:
                output = run(replace(step, command=step.command.replace(TOKEN, token)))
                token = next(iter(_REAL_TOKEN.findall(output)), token)
                output = _REAL_TOKEN.sub(TOKEN, output)
                agrees = wanted is not None and has_shape(output, wanted)
                if agrees or time.monotonic() >= deadline:
                    break
                time.sleep(0.5)
            assert agrees or recording, f"{self.name}: {step.command} printed:\n{output}"
            # also what agrees, so that all addresses and IDs of a page are from one run
            if recording and not (agrees and ANY_LINES in step.output.splitlines()):
                self._record(step, output)

    def _record(self, step: Step, output: str) -> None:
        whole = self.path.read_text(encoding="utf-8")
        lines = "".join(f"{line.rstrip()}\n" for line in output.strip("\n").splitlines())
        self.path.write_text(whole[: step.span[0]] + lines + whole[step.span[1] :], "utf-8")


def has_shape(output: str, shown: str) -> bool:
    """Return whether output is what a page shows, apart from what differs between runs."""
    if ANY_LINES not in _shape(shown):  # lists are in the order of peer names, which are random
        return sorted(_shape(output)) == sorted(_shape(shown))
    pattern = "".join(
        r"(?:.*\n)*?" if line == ANY_LINES else re.escape(f"{line}\n") for line in _shape(shown)
    )
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in _shape(output))) is not None


def _shape(text: str) -> list[str]:
    lines = (" ".join(line.split()) for line in text.splitlines())
    return [_VARIABLE.sub("0", line) for line in lines if line]
