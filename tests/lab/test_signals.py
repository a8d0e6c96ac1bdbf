"""Tests of how a signal interrupts a lab."""

from __future__ import annotations

import signal

import anyio
import pytest

from weftnet.base.errors import WeftError
from weftnet.lab.signals import Ended, until_signal


def test_a_signal_takes_precedence_over_the_error_that_it_causes() -> None:
    async def work() -> None:
        signal.raise_signal(signal.SIGINT)
        raise WeftError("a program was killed")

    assert anyio.run(until_signal, work) == Ended(None, signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_an_error_without_a_signal_is_raised() -> None:
    async def work() -> None:
        raise WeftError("a program failed")

    with pytest.raises(WeftError, match="a program failed"):
        anyio.run(until_signal, work)
