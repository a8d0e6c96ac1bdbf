"""Helpers that keep a node's control or router process out of service while a test needs that.

The supervisor restarts a child that has died, and replaces a child that stays stopped for 10 to 30
s. A test can take longer on a busy machine, so these helpers suspend the supervisor as well.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from tests.netns.support import proc_file
from weftnet.lab.host import Host, Role


@contextmanager
def _unsupervised(host: Host, role: Role) -> Iterator[int]:
    """Stop the supervisor during the block, and yield the process ID of its child in ``role``."""
    (child,) = host.pids(role)
    supervisor = int(proc_file(child, "stat").rpartition(b")")[2].split()[1])
    os.kill(supervisor, signal.SIGSTOP)
    try:
        yield child
    finally:
        os.kill(supervisor, signal.SIGCONT)


@contextmanager
def stopped(host: Host, role: Role, *, then: int = signal.SIGCONT) -> Iterator[None]:
    """Keep a process stopped during the block, and send it the signal ``then`` afterwards."""
    with _unsupervised(host, role) as child:
        os.kill(child, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(child, then)


@contextmanager
def killed(host: Host, role: Role) -> Iterator[None]:
    """Kill a process, and let the supervisor start another only after the block."""
    with _unsupervised(host, role) as child:
        os.kill(child, signal.SIGKILL)
        yield
