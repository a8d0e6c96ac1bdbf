"""The multicast groups that a network namespace has joined, as its kernel lists them. Blocking."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_TABLES: Final = Path("/proc/thread-self/net")


def joined_groups() -> Iterator[tuple[int, bytes]]:
    """Yield interface index and packed group of each membership in the caller's namespace.

    Raises:
        OSError: the kernel's tables cannot be read.
    """
    with (_TABLES / "igmp").open("rb") as lines:
        next(lines, b"")  # the heading
        index = 0
        for line in lines:
            if line.startswith(b"\t"):
                yield index, int(line.split()[0], 16).to_bytes(4, sys.byteorder)
            else:
                index = int(line.split()[0])
    with suppress(FileNotFoundError), (_TABLES / "igmp6").open("rb") as lines:  # no IPv6
        for words in map(bytes.split, lines):
            yield int(words[0]), int(words[2], 16).to_bytes(16)
