"""Tests that a crash leaves no core dump."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

#: With the limit lifted again, as the kernel does for a pipe in core_pattern.
CRASH = """
import os, resource
from weftnet.linux import core_dumps
core_dumps.disable()
resource.setrlimit(resource.RLIMIT_CORE, (resource.getrlimit(resource.RLIMIT_CORE)[1],) * 2)
os.abort()
"""


@pytest.mark.root
def test_no_dump_even_without_a_limit(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", CRASH], cwd=tmp_path) as process:
        ended = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert ended is not None
    assert (ended.si_code, ended.si_status) == (os.CLD_KILLED, signal.SIGABRT)  # not CLD_DUMPED
