"""Prints progress messages on standard error that say what a command is waiting for.

While the command waits for its response, a thread polls the node on another connection. A command
that is done within a second prints nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from weftnet.base.errors import WeftError
from weftnet.cli import client
from weftnet.cli.terminal import notify

#: Interval between the first polls.
_POLL_S: Final = 1.0
#: Number of polls without a known cause after which a generic message is printed.
_QUIET_POLLS: Final = 15


@contextmanager
def reporting_waits(http_addr: str, ident: str) -> Iterator[None]:
    """Print what requests for ``ident`` and its interfaces wait for, while the block runs.

    ``ident`` is the name under which the addresses are allocated, such as a container's ID. It is
    "" for a request that only waits until the peers have divided the range among themselves.
    """
    done = threading.Event()
    threading.Thread(target=_poll, args=(http_addr, ident, done), daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _poll(http_addr: str, ident: str, done: threading.Event) -> None:
    printed: set[str] = set()
    polls = 0
    # Later polls become less and less frequent, because the node may be busy with hundreds of
    # such commands.
    while not done.wait(_POLL_S * max(polls - _QUIET_POLLS, 1)):
        polls += 1
        try:
            found = client.get(http_addr, "/ipinfo/waiting", client.JSON).json()
            causes = [each["Cause"] for each in found if _is_for(each["For"], ident)]
        except WeftError, ValueError, LookupError, TypeError:
            causes = []
        if not causes and not printed and polls >= _QUIET_POLLS:
            causes = [
                "the node, which is busy, possibly with another command for the same container"
            ]
        for cause in dict.fromkeys(causes):
            if cause not in printed and not done.is_set():
                notify(f"waiting for {cause}")
                printed.add(cause)


def _is_for(owner: str, ident: str) -> bool:
    return owner == ident or (ident != "" and owner.startswith(f"{ident}:"))
