"""The wait for the check of the fast path: a slow check counts, one that hangs is ended."""

from __future__ import annotations

import signal
import subprocess
import sys

from weftnet.control.router_link.fast_path import output_unless_stalled

BUSY = "import time\nwhile time.process_time() < 1.2: pass\nprint('done')"


def test_a_slow_check_is_waited_for() -> None:
    with subprocess.Popen([sys.executable, "-c", BUSY], stdout=subprocess.PIPE) as process:
        assert output_unless_stalled(process, 0.5) == b"done\n"


def test_a_check_that_hangs_is_ended() -> None:
    with subprocess.Popen(["sleep", "3"], stdout=subprocess.PIPE) as process:
        assert output_unless_stalled(process, 0.2) is None
    assert process.returncode == -signal.SIGKILL


def test_the_check_loads_no_large_library() -> None:
    """Each start of a node waits for this process."""
    script = "import sys, weftnet.router.fast_path.check; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"asyncio", "pyroute2"}.intersection(loaded)
