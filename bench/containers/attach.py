"""The attach benchmark: the time of one attach, its CPU time on a full host, and bursts."""

from __future__ import annotations

import anyio

from bench.containers import bursts, cost, latency
from bench.environment import BUILD
from bench.figures import Figures


def run() -> Figures:
    """Run the whole benchmark as root, in about six minutes.

    Raises:
        WeftError: something could not be measured.
    """
    figures = Figures()
    latency.measure(figures, BUILD)
    print(f"  CPU time with {cost.FEW} and with {cost.MANY} containers, five minutes", flush=True)
    anyio.run(cost.measure, figures.under("attach-cpu"), cost.Schedule())
    print("  bursts", flush=True)
    anyio.run(bursts.measure, figures.under("bursts"), BUILD)
    return figures
