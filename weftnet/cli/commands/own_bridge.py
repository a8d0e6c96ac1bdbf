"""Lookup of the node's bridge, for commands without ``--weave-bridge``."""

from __future__ import annotations

from weftnet.base.errors import WeftError
from weftnet.cli import client
from weftnet.options.common import DEFAULT_PREFIX


def own_bridge(given: str | None, http_addr: str, db_prefix: str = DEFAULT_PREFIX) -> str:
    """Return ``given``, else the bridge of the node that runs or ran last here, else ``weave``."""
    from weftnet.state.own_bridge import last_bridge

    return given or running_bridge(http_addr) or last_bridge(db_prefix) or "weave"


def running_bridge(http_addr: str) -> str:
    """Return the bridge that the node at this address reports; "" if it reports none."""
    try:
        found = client.get(http_addr, "/status", client.JSON).json()
        return str(found["Router"]["Bridge"] or "")
    except (WeftError, ValueError, KeyError, TypeError):
        return ""
