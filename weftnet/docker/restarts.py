"""The containers whose restart has failed while the node was down.

Docker does not try again after a failed start, whatever the restart policy says. With a node in a
container, that happens at each start of dockerd.

Source of truth: docs/protocol/docker.md#recovery.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Any, Final

from weftnet.docker.engine import Engine

#: Settings by which a container joins a namespace of another, which has to run first.
_MODES: Final = ("NetworkMode", "PidMode", "IpcMode")
_DEPTH_MAX: Final = 4


async def failed_starts(engine: Engine, networks: AbstractSet[str]) -> list[list[str]]:
    """Return the ids of those that need one of these networks, in groups to start in order."""
    groups: list[list[str]] = [[] for _ in range(_DEPTH_MAX)]
    for ident in await engine.stopped():
        found = await engine.container(ident)
        policy = _field(found, "HostConfig", "RestartPolicy", "Name")
        has_failed = _field(found, "State", "Error") and policy not in (None, "", "no")
        if has_failed and (depth := await _depth(engine, found, networks, _DEPTH_MAX)):
            groups[depth - 1].append(ident)
    return groups


async def _depth(engine: Engine, container: object, networks: AbstractSet[str], limit: int) -> int:
    """Return the length of the longest chain of containers from this one to a network; or 0."""
    joined = _field(container, "NetworkSettings", "Networks") or ()
    depth = 0 if networks.isdisjoint(joined) else 1
    for mode in _MODES if limit > 1 else ():
        kind, _, other = str(_field(container, "HostConfig", mode)).partition(":")
        if kind == "container" and (
            below := await _depth(engine, await engine.container(other), networks, limit - 1)
        ):
            depth = max(depth, below + 1)
    return depth


def _field(value: object, *keys: str) -> Any:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value
