"""Values that a shell offers on Tab, beyond the names of commands and options.

The functions ask the running node, podman and Docker. Whatever does not answer has no values.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import WeftError
from weftnet.cli import client
from weftnet.control.options.common import DEFAULT_HTTP_ADDR

_NAMED: Final = Path("/var/run/netns")
_TIMEOUT_S: Final = 2.0


def attached() -> list[str]:
    """Return the containers attached here, pods by their names."""
    rows = _ask("/attach").get("Attachments", [])
    return sorted({str(row["Label"] or row["Container"]) for row in rows})


def running() -> list[str]:
    """Return what can be attached: namespaces of ``ip netns``, containers of podman and Docker."""
    found: set[str] = set()
    with suppress(OSError):
        found |= {path.name for path in _NAMED.iterdir()}
    for tool in ("podman", "docker"):
        with suppress(OSError, subprocess.SubprocessError):
            done = subprocess.run(
                [tool, "ps", "--format", "{{.Names}}"],
                capture_output=True,
                text=True,
                timeout=_TIMEOUT_S,
                check=True,
            )
            found |= set(done.stdout.split())
    return sorted(found)


def targets() -> list[str]:
    """Return the peers that this node was told to connect to."""
    return list(_ask("/report").get("Router", {}).get("Targets") or ())


def lost_owners() -> list[str]:
    """Return the routers that own addresses and cannot be reached."""
    entries = _ask("/report").get("IPAM", {}).get("Entries") or ()
    return sorted({str(each["Nickname"]) for each in entries if not each["IsKnownPeer"]})


def _ask(path: str) -> dict[str, Any]:

    where = os.environ.get("WEAVE_HTTP_ADDR", DEFAULT_HTTP_ADDR)
    with suppress(WeftError):
        found = client.call_json(where, "GET", path, timeout_s=client.TIMEOUT_S)
        if isinstance(found, dict):
            return found
    return {}
