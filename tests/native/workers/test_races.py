"""Test that eight worker threads run without a data race under ThreadSanitizer.

The program and its checks are in stress.c.
"""

from __future__ import annotations

import os
import platform
import subprocess
from pathlib import Path

import pytest

from tests.native.crypto.nodes import CIPHERS
from tests.native.namespace import in_new_netns
from tests.native.test_fuzz_seeds import FLAGS, LINK, NATIVE, run

pytestmark = [pytest.mark.native, pytest.mark.system, pytest.mark.timeout(400)]


@in_new_netns
def test_eight_workers_keep_order_and_nonces_without_a_race(tmp_path: Path) -> None:
    flags = [flag for flag in FLAGS if not flag.startswith("-fsanitize=")]
    sources = (Path(__file__).with_name("stress.c"), *(NATIVE / "src").rglob("*.c"))
    run("cc", *flags, "-fsanitize=thread", *sources, *LINK, "-o", tmp_path / "stress")
    for cipher in CIPHERS:
        # older run-times of the sanitizer fail with the address randomisation of newer kernels
        done = subprocess.run(
            ["setarch", platform.machine(), "-R", tmp_path / "stress", str(cipher)],
            env={"PATH": os.environ["PATH"], "TSAN_OPTIONS": "halt_on_error=1"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr[-6000:]
        received, sent = map(int, done.stdout.split(" of "))
        assert received > sent / 10
