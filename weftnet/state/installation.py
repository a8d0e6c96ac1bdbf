"""Records which installation of Weftnet ran the node last.

A host can have several installations. When one is uninstalled, this record shows whether the node
belongs to another installation. If it does, a purge must not delete the node's state.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from weftnet.state.store import StateStore

#: Stored for a node in a container or pod, whose own paths mean nothing on the host.
CONTAINER: Final = "container"
_SETTING: Final = "installation"


def own_installation() -> str:
    """Return the directory of this program's Python environment, such as /usr/lib/weftnet."""
    return os.path.realpath(sys.prefix)


def save_installation(state: StateStore, *, in_container: bool) -> None:
    """Record the installation of this run. If the disk refuses, the write is deferred."""
    state.set_or_defer(_SETTING, CONTAINER if in_container else own_installation())


def stored_installation(state: StateStore) -> str | None:
    """Return the installation of the last run, or None if the state file does not name it.

    Raises ConfigError if the state cannot be read.
    """
    return state.setting(_SETTING)
