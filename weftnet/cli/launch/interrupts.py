"""Handles SIGINT, SIGTERM and SIGHUP while a command starts or replaces a node."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import FrameType


def unwinding() -> AbstractContextManager[None]:
    """Make SIGTERM and SIGHUP unwind the stack during the block, as Ctrl-C does.

    Otherwise no clean-up would run, and a new node would go on with options that were never stored.
    """
    return _handling(lambda number, _: sys.exit(128 + number), signal.SIGTERM, signal.SIGHUP)


def uninterrupted() -> AbstractContextManager[None]:
    """Ignore the three signals during the block, so that a replacement runs to its end.

    The function installs an empty handler, because the new node would inherit SIG_IGN.
    """
    return _handling(lambda _number, _frame: None, signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def _handling(
    handler: Callable[[int, FrameType | None], None], *signals: signal.Signals
) -> Iterator[None]:
    gets_signals = threading.current_thread() is threading.main_thread()
    with ExitStack() as handlers:
        for each in signals:
            if gets_signals and signal.getsignal(each) != signal.SIG_IGN:  # nohup ignores SIGHUP
                handlers.callback(signal.signal, each, signal.signal(each, handler))
        yield
