"""Faster imports of large modules, which SIGINT cannot interrupt."""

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
    """Speed up and protect the imports of a whole program; use it on the main thread.

    SIGINT is held back until the end of the block: a C module whose initialisation is interrupted
    may hide the interrupt and crash when it is used. Imported objects stay for the life of the
    process, so the garbage collector ignores them from here on.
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
    """Return the directory that contains the package, for the import path of child processes."""
    return str(Path(__file__).absolute().parents[2])


def with_our_code(environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which a new Python finds this program from any directory.

    An installed package needs no PYTHONPATH, which would be stale after an upgrade of Python.
    """
    if (directory := code_directory()) in site.getsitepackages():
        return dict(environ)
    others = filter(None, environ.get("PYTHONPATH", "").split(os.pathsep))
    return {**environ, "PYTHONPATH": os.pathsep.join([directory, *others])}
