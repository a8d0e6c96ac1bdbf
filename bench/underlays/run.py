"""The benchmark that runs :mod:`bench.underlays.measure` on this kernel and on Debian's kernel."""

from __future__ import annotations

from typing import Final

import anyio
import msgspec

from bench.underlays import measure
from bench.underlays.measure import KernelResult
from tests.kernel import uml

_TIMEOUT_S: Final = 1800.0


class UnderlayResult(msgspec.Struct):
    """The results by kernel; ``debian`` is None without the package user-mode-linux."""

    own: KernelResult
    debian: KernelResult | None = None


def run() -> UnderlayResult:
    """Measure on both kernels. IPsec is left to Debian's, since not every kernel has it.

    Raises:
        WeftError: something in the lab does not work.
    """
    result = UnderlayResult(anyio.run(measure.measure, ("txoff", "vpn")))
    if uml.installed():
        print("  on Debian's kernel", flush=True)
        with uml.UserModeKernel(measure.__name__) as kernel:
            text = kernel.result(measure.RESULT, _TIMEOUT_S)
        result.debian = msgspec.json.decode(text, type=KernelResult)
    return result
