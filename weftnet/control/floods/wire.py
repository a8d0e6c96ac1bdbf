"""What peers exchange to limit floods: the groups in a record, and the channel ``WeftFloods``.

The channel has one message, a unicast from the donor of a range to its new owner. It lists the
parts that nobody has ever used, each as its first and last address of 32 bits, big-endian.

Source of truth: docs/protocol/floods.md#messages.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final

from weftnet.contract.floods import GROUPS_MAX
from weftnet.ipam.address import Range

#: The name of the channel, and of the feature: the peer's router takes directed frames.
CHANNEL: Final = "WeftFloods"
RANGES_MAX: Final = 512
_GROUP: Final = struct.Struct("!I")
_RANGE: Final = struct.Struct("!II")


def encode_groups(groups: Iterable[int]) -> bytes:
    """Encode the groups for a record."""
    return b"".join(map(_GROUP.pack, sorted(groups)))


def decode_groups(data: bytes | None) -> set[int] | None:
    """Decode the groups of a record; None stands for all, also if the list is malformed."""
    if data is None or len(data) % _GROUP.size or len(data) > GROUPS_MAX * _GROUP.size:
        return None
    return {group for (group,) in _GROUP.iter_unpack(data)}


def encode_unused(ranges: Sequence[Range]) -> bytes:
    """Encode ranges of unused addresses; if there are too many, only the first ones."""
    return b"".join(_RANGE.pack(start, end - 1) for start, end in ranges[:RANGES_MAX])


def decode_unused(data: bytes) -> list[Range]:
    """Decode ranges of unused addresses; a malformed message has none."""
    if len(data) % _RANGE.size or len(data) > RANGES_MAX * _RANGE.size:
        return []
    return [Range(first, last + 1) for first, last in _RANGE.iter_unpack(data) if first <= last]
