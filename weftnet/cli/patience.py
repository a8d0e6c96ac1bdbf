"""Messages on stderr about the reason why a command has to wait.

A thread asks the node for the reason on another connection, while the command waits for its answer.
A command that is done within a second prints nothing.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from weftnet.base.errors import WeftError
from weftnet.cli import client

#: Time between two questions to the node, and their number before a message without a known reason.
LOOK_S: Final = 1.0
_SILENT_LOOKS: Final = 15


@contextmanager
def telling(http_addr: str, ident: str) -> Iterator[None]:
    """Print in this context what requests for ``ident`` and its interfaces wait for.

    ``ident`` is the holder of addresses, "" for the division of the range.
    """
    done = threading.Event()
    threading.Thread(target=_tell, args=(http_addr, ident, done), daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _tell(http_addr: str, ident: str, done: threading.Event) -> None:
    said: set[str] = set()
    looks = 0
    while not done.wait(LOOK_S):
        looks += 1
        try:
            found = client.get(http_addr, "/ipinfo/waiting", client.JSON).json()
            causes = [each["Cause"] for each in found if _is_for(each["For"], ident)]
        except (WeftError, ValueError, LookupError, TypeError):
            causes = []
        if not causes and not said and looks >= _SILENT_LOOKS:
            causes = ["the node, which is busy or carries out another command for the same thing"]
        for cause in dict.fromkeys(causes):
            if cause not in said and not done.is_set():
                print(f"weft: waiting for {cause}", file=sys.stderr, flush=True)
                said.add(cause)


def _is_for(holder: str, ident: str) -> bool:
    return holder == ident or (ident != "" and holder.startswith(f"{ident}:"))
