"""Finds out for which container a Docker before version 29 requests an address.

Such a Docker names no container in the request. But it holds the container's lock until it has the
response, and an inspection needs that lock. A container that can be inspected meanwhile is
therefore not the one that asks. If all others can be inspected, the last one is the asker. A
timeout never chooses a container: it only ends the search without a result.

Ref: docs/protocol/docker.md#the-container-of-a-request; moby, daemon/start.go, containerStart.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

import anyio

from weftnet.base.errors import WeftError
from weftnet.docker.engine import PROBE_S, Engine, Listed

#: Time in which Docker's API responds, unless dockerd is still starting its containers at boot.
_LISTED_S: Final = 1.0
#: The shortest wait for the next inspection.
_PROBE_MIN_S: Final = 0.15


async def find_asker(engine: Engine, network: str, names: Collection[str], *, is_up: bool) -> str:
    """Return the name of the container that asks for an address in a network, or else "".

    ``names`` are those of the network's former containers; the search ends when none of them can be
    the asker. ``is_up`` is false if the node has no connection to Docker's events.
    """
    if not names or not (is_up or len(names) == 1):
        return ""
    try:
        with anyio.fail_after(_LISTED_S):
            possible = await engine.may_connect(network)
    except TimeoutError:
        # Until its API responds, Docker starts only containers that have run before.
        return "" if is_up else next(iter(names))
    except WeftError:
        return ""
    return await _eliminate(engine, possible, names)


async def _eliminate(engine: Engine, possible: dict[str, Listed], names: Collection[str]) -> str:
    """Inspect the ``possible`` containers until one is left; return its name, or else ""."""
    # A new container that stays locked is starting, as in each ``docker run``. It has no address to
    # get back, so it does not wait for the inspections of many stopped containers.
    new = {name for name, each in possible.items() if each.state == "created"}.difference(names)
    new_until = anyio.current_time() + _PROBE_MIN_S

    def is_decided() -> bool:
        return len(possible) == 1 or possible.keys().isdisjoint(names)

    def restart_timer() -> None:
        # Containers that start together stay locked, and their requests come one after the other.
        # So the more containers are left, the less each request waits.
        wait_s = 0 if is_decided() else max(PROBE_S / (len(possible) - 1), _PROBE_MIN_S)
        limit = math.inf if new.isdisjoint(possible) else new_until
        tasks.cancel_scope.deadline = min(anyio.current_time() + wait_s, limit)

    async def inspect(name: str) -> None:
        if await engine.is_unlocked(possible[name].id):
            del possible[name]
            restart_timer()

    async with anyio.create_task_group() as tasks:
        restart_timer()
        # The former containers precede the rest: if none of them asks, the rest do not matter.
        ordered = sorted(possible, key=lambda each: (each not in new, each not in names))
        for name in () if is_decided() else ordered:
            tasks.start_soon(inspect, name)
    return next(iter(possible)) if len(possible) == 1 else ""
