"""This program runs scenarios inside the guest kernel.

    python -m tests.kernel.inside DIRECTORY NAME...

All scenarios run on the same hosts, because Python starts slowly there. DIRECTORY is shared with
the outer machine. Each scenario writes a file there, which is empty or describes the failure.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sequence

import anyio

from tests.kernel.fast_path import ESP_S
from tests.kernel.hosts import Hosts
from tests.kernel.scenarios import SCENARIOS
from tests.kernel.uml import Results

_SCENARIO_TIMEOUT_S = 480.0 + ESP_S


async def _run(results: Results, names: Sequence[str]) -> None:
    waiting = list(names)
    try:
        async with Hosts() as hosts:
            while waiting:
                fault = ""
                try:
                    with anyio.fail_after(_SCENARIO_TIMEOUT_S):
                        await SCENARIOS[waiting[0]](hosts)
                except Exception:  # noqa: BLE001  (the next scenario runs all the same)
                    fault = f"{traceback.format_exc()}\n{await hosts.describe()}"
                results.put(waiting.pop(0), fault)
    except Exception:  # noqa: BLE001  (the tests outside tell it)
        for name in waiting:
            results.put(name, traceback.format_exc())


if __name__ == "__main__":
    anyio.run(_run, Results(sys.argv[1]), sys.argv[2:])
