"""A count, by callgrind, of the instructions for one encrypted super-frame (a large GSO packet).

``super_frame.c`` is compiled once with this tree's C sources, and once with those of release 0.5.0
for comparison. Each program runs twice, with few and with many super-frames. The difference between
the two runs excludes the cost of starting. Unlike times, instruction counts hardly vary.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench.environment import ROOT
from bench.system.load import LoadError
from tests import releases
from weftnet.native import build

REFERENCE: Final = releases.RELEASES["0.5.0"]
#: The name under which all functions of the cipher's libraries are counted.
CIPHER: Final = "(cipher)"
_CIPHER_LIBRARIES: Final = ("libIPSec_MB", "libcrypto")
_FEW, _MANY = 10, 510


class InstructionResult(msgspec.Struct):
    """The instructions for one super-frame by function; no ``reference`` without the history."""

    ours: dict[str, float]
    reference: dict[str, float]


def outside_cipher(by_function: dict[str, float]) -> float:
    """Return the sum of all functions but the cipher's."""
    return sum(count for name, count in by_function.items() if name != CIPHER)


def parse(lines: Iterable[str]) -> Counter[str]:
    """Return the instructions of each function in callgrind's output, without those that it calls.

    Ref: Valgrind's manual, "Callgrind Format Specification"; without compression.
    """
    counts: Counter[str] = Counter()
    library = function = ""
    is_call = False
    for line in lines:
        key, _, value = line.strip().partition("=")
        if key == "ob":
            library = Path(value).name
        elif key == "fn":  # without the suffixes for recursion, symbol versions and GCC's clones
            function = value.split("'")[0].split("@")[0].split(".")[0]
        elif key[:1].isdigit() and not is_call:
            name = CIPHER if library.startswith(_CIPHER_LIBRARIES) else function
            counts[name] += int(key.split()[1])
        is_call = key == "calls"
    return counts


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LoadError(f"{command[0]} failed: {done.stderr}")


def _compile(tree: Path, program: Path) -> None:
    """Compile the program with the sources of a tree, as the extension module is compiled."""
    options = [*build.flags("")[0], "-fPIC", f"-I{tree}/native/include", f"-I{tree}/native/src"]
    libraries = ["-pthread", *(f"-l{name}" for name in build.LIBRARIES)]
    if build.has_ipsec_mb():
        libraries += ["-DWEFT_IPSEC_MB", "-lIPSec_MB"]
    sources = [Path(__file__).with_name("super_frame.c"), *sorted(tree.glob("native/src/**/*.c"))]
    _run("cc", *options, *sources, *libraries, "-o", program)


def _profile(program: Path, super_frames: int) -> Counter[str]:
    output = program.with_name("callgrind.out")
    options = ["--tool=callgrind", "--compress-strings=no", "--compress-pos=no"]
    # Count only within the workers' thread function, which release 0.5.0 calls "work".
    options += ["--toggle-collect=run_worker", "--toggle-collect=work"]
    options.append(f"--callgrind-out-file={output}")
    _run("valgrind", *options, program, str(super_frames))
    return parse(output.read_text(encoding="utf-8").splitlines())


def count(tree: Path) -> dict[str, float]:
    """Return the instructions of a tree's workers for one super-frame, by function.

    Raises:
        LoadError: valgrind is missing, or the program does not compile or run.
    """
    if shutil.which("valgrind") is None:
        raise LoadError("valgrind is missing; tools/setup.sh bench installs it")
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, "super_frame")
        _compile(tree, program)
        counts = _profile(program, _MANY) - _profile(program, _FEW)
    return {name: round(total / (_MANY - _FEW), 1) for name, total in counts.most_common()}


def run() -> InstructionResult:
    """Count for this tree, and for the reference if this checkout has it.

    Raises:
        LoadError: as :func:`count`.
    """
    has_reference = releases.is_in_history(REFERENCE)
    reference = count(anyio.run(releases.built, REFERENCE)) if has_reference else {}
    return InstructionResult(count(ROOT), reference)
