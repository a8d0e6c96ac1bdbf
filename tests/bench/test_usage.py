"""Tests that figures for CPU time and memory are those of the measured process and its children."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from bench.system import usage

ROOT = Path(__file__).resolve().parents[2]

_BIG_PARENT = """
import subprocess, sys
ballast = bytearray(b"x") * 300_000_000
del ballast
subprocess.run([sys.executable, "-c", *sys.argv[1:]], check=True)
"""

_SMALL_RANGE = """
import sys, anyio
from bench.ipam.full_range import allocate_all
from weftnet.state.store import StateStore
with StateStore.open(sys.argv[1] + "/weft-") as store:
    print(anyio.run(allocate_all, store, "10.32.0.0/24").rss_mb)
"""


def test_peak_memory_is_that_of_the_measured_process(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", _BIG_PARENT, _SMALL_RANGE, str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert 10 < float(done.stdout) < 200


def test_the_cpu_time_of_an_ended_child_counts() -> None:
    before_ns = usage.cpu_with_children_ns(os.getpid())
    burn = "import time\nwhile time.process_time() < 0.2: pass"
    subprocess.run([sys.executable, "-c", burn], timeout=60, check=True)
    assert usage.cpu_with_children_ns(os.getpid()) - before_ns > 0.15e9
