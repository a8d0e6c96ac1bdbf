"""Provides shell completion for the values of arguments.

The functions query the running node, podman and Docker. A source that does not respond is ignored.
"""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import WeftError
from weftnet.cli import client
from weftnet.options.common import DEFAULT_HTTP_ADDR

_NAMED: Final = Path("/var/run/netns")
_TIMEOUT_S: Final = 2.0
#: Matches a name that needs no quoting in a shell. Other names from other hosts are not offered.
_WORD: Final = re.compile(r"\w[\w./-]*")


def attached() -> list[str]:
    """Return the containers that are attached on this host, by name if they have one."""
    rows = _get("/attach").get("Attachments", [])
    return sorted({str(row["Label"] or row["Container"]) for row in rows})


def running() -> list[str]:
    """Return what can be attached: namespaces of ``ip netns``, and podman and Docker containers."""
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


def networks() -> list[str]:
    """Return the names of the networks of all hosts."""
    return [str(each["Name"]) for each in _get("/networks", list)]


def targets() -> list[str]:
    """Return the node's connection targets."""
    return list(_get("/report").get("Router", {}).get("Targets") or ())


def pingable() -> list[str]:
    """Return the nicknames of peers, and the containers of all hosts."""
    labels = (str(each["Label"]) for each in _get("/endpoints").get("Endpoints", ()))
    names = (each for each in labels if _WORD.fullmatch(each))
    peers = _get("/report").get("Router", {}).get("Peers") or ()
    return sorted({*(str(each["NickName"]) for each in peers), *attached(), *names})


def unreachable_peers() -> list[str]:
    """Return the unreachable peers that own addresses."""
    entries = _get("/report").get("IPAM", {}).get("Entries") or ()
    return sorted({str(each["Nickname"]) for each in entries if not each["IsKnownPeer"]})


def _get(path: str, kind: type = dict) -> Any:
    where = os.environ.get("WEAVE_HTTP_ADDR", DEFAULT_HTTP_ADDR)
    with suppress(WeftError):
        found = client.call_json(where, "GET", path, timeout_s=client.TIMEOUT_S)
        if isinstance(found, kind):
            return found
    return kind()
