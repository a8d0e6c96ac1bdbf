"""Support for a node that runs in the container of ``weft docker-node``.

This module detects that container. It also rewords the advice in messages, since the operator of
such a node starts and stops a container instead of running ``weft launch`` and ``weft stop``.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

#: The file that marks the container. An environment variable would not reach the processes that
#: ``docker exec`` starts.
MARK: Final = Path("/.weft-node")
#: The path at which the host's root directory is mounted in the container.
HOST_ROOT: Final = "/host"

_TERMS: Final = (
    (r"run 'weft stop', and then this command again", "create its container again with --join"),
    (r"run 'weft stop'", "stop the node's container"),
    (r"run 'weft set --unset ([a-z-]+)'", r"create the container again without --\1"),
    (r"run 'weft launch' with", "create the container again with"),
    (r"weft launch (--[a-z]+)", r"create the node's container with \1"),
    (r"run weft launch", "start the node's container"),
    (r"weft launch(?= [a-z]+s\b)", "a start of the node's container"),
    (r"ulimit -Hn, LimitNOFILE", "--ulimit nofile=65536 of the node's container"),
    (r"restart the node\b(?!')", "restart the node's container"),
    (r"'weft launch --help'", "'docker run --rm IMAGE launch --help'"),
)


def in_container(pid: int | None = None) -> bool:
    """Return whether this process, or the one with ``pid``, runs in a node's container."""
    return os.path.lexists(MARK if pid is None else f"/proc/{pid}/root{MARK}")


def in_local_terms(text: str) -> str:
    """Return ``text``, with its advice reworded if this process runs in a node's container."""
    if in_container():
        for pattern, replacement in _TERMS:
            text = re.sub(pattern, replacement, text)
    return text
