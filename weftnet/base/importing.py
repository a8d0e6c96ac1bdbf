"""Helpers for imports: a context that speeds up large imports, and the import path of children."""

from __future__ import annotations

import gc
import os
import signal
import site
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def importing() -> Iterator[None]:
    """Speed up the imports in the block and shield them from SIGINT. Use this on the main thread.

    SIGINT is blocked until the end of the block, because a C module whose initialisation is
    interrupted may swallow the interrupt and crash later. The garbage collector is off during the
    block. Afterwards it ignores the imported objects, since they live as long as the process.
    """
    collecting = gc.isenabled()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if collecting:
            gc.enable()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def code_directory() -> str:
    """Return the parent directory of ``weftnet``, for the import path of child processes."""
    return str(Path(__file__).absolute().parents[2])


def with_our_code(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of ``environ`` with which a child Python can import Weftnet from any directory.

    If Weftnet is installed in site-packages, PYTHONPATH is left alone. An entry is not needed then,
    and would be stale after an upgrade of Python.
    """
    if (directory := code_directory()) in site.getsitepackages():
        return dict(environ)
    others = filter(None, environ.get("PYTHONPATH", "").split(os.pathsep))
    return {**environ, "PYTHONPATH": os.pathsep.join(dict.fromkeys([directory, *others]))}
