"""This module records our own nftables transactions, so that a watcher can ignore their events.

The kernel increments the ruleset's *generation* with each transaction of any program, and each
notification includes the generation.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_events import read_generation

#: The number of distinct generations in notifications, which include only the lower 16 bits.
GENERATIONS: Final = 1 << 16
_KEPT: Final = 256
#: How long a transaction is remembered. Its notifications are read at once, and after this time the
#: same 16 bits may belong to a later change.
_KEPT_S: Final = 60.0


@dataclass(slots=True)
class _Transaction:
    """A transaction whose generation is one of the ``count`` values that begin at ``first``."""

    first: int
    count: int
    ended_at: float

    def may_have(self, generation: int) -> bool:
        is_recent = time.monotonic() - self.ended_at < _KEPT_S
        return is_recent and (generation - self.first) % GENERATIONS < self.count


class OwnChanges:
    """The latest transactions of one subsystem, the *owner* of some tables.

    To test whether a change comes from them, write ``generation in own``.
    """

    def __init__(self) -> None:
        self._transactions: deque[_Transaction] = deque(maxlen=_KEPT)

    def __contains__(self, generation: int) -> bool:
        """Return whether this generation is known to come from one of these transactions."""
        recent = reversed(self._transactions)
        return any(each.count == 1 and each.may_have(generation) for each in recent)

    def claim(self, generation: int) -> bool:
        """Return whether a change of the owner's tables comes from one of these transactions.

        If other programs made changes during our transaction, only a range of generations is known
        for it. The first generation in that range that changes the owner's tables is assumed to be
        ours. Any further generation in the range then counts as another program's change.
        """
        for each in reversed(self._transactions):
            if each.may_have(generation):
                each.first, each.count = generation, 1
                return True
        return False

    def record(self, before: int, after: int) -> None:
        """Record a transaction by the generations before and after it."""
        self._transactions.append(_Transaction(before + 1, after - before, time.monotonic()))

    async def transact(self, commands: Sequence[nft.Command]) -> None:
        """Execute a transaction and record its generation.

        Raises:
            NftError: the kernel or nft refused; nothing has changed.
        """
        if not commands:
            return
        before = _generation()
        await nft.transact(commands)
        if before is not None and (after := _generation()) is not None:
            self.record(before, after)


def _generation() -> int | None:
    try:
        return read_generation()
    except OSError:  # The transaction itself will fail, with a clearer message from nft.
        return None
