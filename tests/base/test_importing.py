"""Tests of the special rules that apply during a program's imports, such as deferring SIGINT.

The rules must end when the imports end.
"""

from __future__ import annotations

import gc
import signal

import pytest

from weftnet.base.importing import importing


def _interrupted(done: list[str]) -> None:
    with importing():
        signal.raise_signal(signal.SIGINT)
        done.append("imported")


def _failing() -> None:
    with importing():
        assert not gc.isenabled()
        raise ImportError


def test_sigint_is_deferred_until_the_imports_end() -> None:
    done: list[str] = []
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            _interrupted(done)
    finally:
        signal.signal(signal.SIGINT, before)
    assert done == ["imported"]


def test_state_is_restored_after_an_error() -> None:
    with pytest.raises(ImportError):
        _failing()
    assert gc.isenabled()
    assert signal.SIGINT not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    gc.unfreeze()
