"""Tests that replay all seeds of the C fuzz targets under ASan and UBSan."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from weftnet.native.build import LIBRARIES, has_ipsec_mb

pytestmark = [pytest.mark.native, pytest.mark.timeout(300)]

NATIVE = Path(__file__).parents[2] / "native"
FUZZ = Path(__file__).parents[1] / "fuzz" / "native"
TARGETS = sorted(path.stem for path in FUZZ.glob("*.c") if path.stem != "replay")
FLAGS = [
    "-std=gnu2x",
    "-O0",  # compiling takes far longer than the replay
    "-g",
    "-fsanitize=address,undefined",
    "-fno-sanitize-recover=all",
    *(f"-I{directory}" for directory in (NATIVE / "include", NATIVE / "src", FUZZ)),
]
LINK = ["-pthread", *(f"-l{name}" for name in LIBRARIES)]
if has_ipsec_mb():
    FLAGS.append("-DWEFT_IPSEC_MB")
    LINK.append("-lIPSec_MB")


def run(*command: str | Path) -> None:
    """Run a command; if it fails, the test fails with its output."""
    # An address sanitizer preloaded for this process is the wrong one for the programs built here.
    environment = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}
    result = subprocess.run(
        command, env=environment, check=False, capture_output=True, text=True, timeout=240
    )
    assert result.returncode == 0, result.stderr[-4000:]


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Compile the whole C library, and the program that replays seeds."""
    directory = tmp_path_factory.mktemp("fuzz")
    sources = [*sorted((NATIVE / "src").rglob("*.c")), FUZZ / "replay.c"]
    objects = []
    for source in sources:
        target = directory / f"{source.stem}.o"
        run("cc", *FLAGS, "-c", source, "-o", target)
        objects.append(target)
    return objects


def test_every_target_has_seeds() -> None:
    directories = sorted(path.name for path in (FUZZ / "corpus").iterdir())
    assert directories == TARGETS


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
def test_replay(target: str, library: list[Path], tmp_path: Path) -> None:
    program = tmp_path / target
    run("cc", *FLAGS, FUZZ / f"{target}.c", *library, *LINK, "-o", program)
    seeds = sorted((FUZZ / "corpus" / target).iterdir())
    assert seeds
    run(program, *seeds)
