"""Transactions whose generations are recorded, so that a watcher can ignore its own changes."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_events import read_generation

_GENERATIONS: Final = 1 << 16
_KEPT: Final = 256


class OwnChanges:
    """The latest transactions of one owner of tables; ``in`` takes the generation of a change."""

    def __init__(self) -> None:
        self._generations: deque[int] = deque(maxlen=_KEPT)

    def __contains__(self, generation: int) -> bool:
        """Return whether this generation is known to come from one of these transactions."""
        # notifications have only 16 bits of the number, so an old one would be taken for a new one
        present = _generation()
        return present is not None and any(
            (each - generation) % _GENERATIONS == 0 and present - each < _GENERATIONS
            for each in self._generations
        )

    async def transact(self, commands: Sequence[nft.Command]) -> None:
        """Execute a transaction and record its generation.

        Raises:
            NftError: the kernel or nft refused; nothing has changed.
        """
        if not commands:
            return
        before = _generation()
        await nft.transact(commands)
        # if another program made a change meanwhile, it is unknown which generation is ours
        if before is not None and _generation() == before + 1:
            self._generations.append(before + 1)


def _generation() -> int | None:
    try:
        return read_generation()
    except OSError:  # nft reports the cause more clearly
        return None
