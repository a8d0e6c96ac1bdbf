"""Tests of the wrappers for system calls that portable builds of Python lack.

tests/versions runs such builds.
"""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess

import pytest

from tests.tree import tracked
from weftnet.linux.syscalls import memfd_create, pidfd_open, pidfd_send_signal


def test_a_process_is_signalled_and_awaited_by_its_descriptor() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = pidfd_open(process.pid)
        try:
            assert not os.get_inheritable(pidfd)
            assert select.select([pidfd], [], [], 0)[0] == []
            pidfd_send_signal(pidfd, signal.SIGUSR1)
            assert select.select([pidfd], [], [], 30)[0] == [pidfd]
            assert process.wait() == -signal.SIGUSR1
            with pytest.raises(ProcessLookupError):
                pidfd_send_signal(pidfd, signal.SIGUSR1)
        finally:
            os.close(pidfd)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)


def test_a_memory_file_keeps_what_is_written() -> None:
    with os.fdopen(memfd_create("test"), "wb", buffering=0) as file:
        file.write(b"kept")
        assert os.pread(file.fileno(), 10, 0) == b"kept"
        assert not os.get_inheritable(file.fileno())


@pytest.mark.slow
def test_no_code_takes_these_calls_from_python() -> None:
    call = re.compile(rb"\b(?:os|signal)(?:\.| import .*)(?:pidfd_|memfd_|MFD_|P_PIDFD)")
    assert [path for path in tracked("*.py") if call.search(path.read_bytes())] == []
