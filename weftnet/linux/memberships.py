"""This module reads from /proc which multicast groups a network namespace has joined."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_TABLES: Final = Path("/proc/thread-self/net")


def joined_groups() -> Iterator[tuple[int, bytes]]:
    """Yield the interface index and packed group address of each membership. This call blocks.

    The memberships are those of the calling thread's namespace.

    Raises:
        OSError: the kernel's tables cannot be read.
    """
    with (_TABLES / "igmp").open("rb") as lines:
        next(lines, b"")  # Skip the heading.
        index = 0
        for line in lines:
            if line.startswith(b"\t"):
                yield index, int(line.split()[0], 16).to_bytes(4, sys.byteorder)
            else:
                index = int(line.split()[0])
    # The file is missing if the kernel has no IPv6.
    with suppress(FileNotFoundError), (_TABLES / "igmp6").open("rb") as lines:
        for words in map(bytes.split, lines):
            yield int(words[0]), int(words[2], 16).to_bytes(16)
