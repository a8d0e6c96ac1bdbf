"""The name of the node's own bridge, stored for commands that run without the node."""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.state.store import StateStore, state_path

_SETTING: Final = "bridge"


def save_bridge(state: StateStore, bridge: str) -> None:
    """Record the name of this run's bridge. If the disk refuses, the write is deferred."""
    state.set_or_defer(_SETTING, bridge)


def stored_bridge(state: StateStore) -> str | None:
    """Return the bridge of the last run; None if unknown. Raises ConfigError."""
    return state.setting(_SETTING)


def last_bridge(db_prefix: str) -> str | None:
    """Return the bridge of the last run; None if unknown, or if the node is running. Blocks."""
    if not state_path(db_prefix).exists():
        return None
    try:
        with StateStore.open(db_prefix) as state:
            return stored_bridge(state)
    except ConfigError:
        # The file is in use or belongs to another program. The next step that opens
        # it reports that.
        return None
