"""The byte strings by which the kernel recognises the names that a rule may match. Sans-IO.

nftables cannot parse a name, but it can look up the bytes at each offset in a set. Each pattern
gives one key, which the wire form of every matching name contains. A set's keys have one length,
and each length costs a rule for each offset, so keys are shortened to two lengths. A shorter key
only sends more responses to the reader.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

#: Applied to each byte, this ignores the case of letters.
MASK: Final = 0xDF
KEYS_MAX: Final = 64
#: The size of a register of nftables.
_KEY_LEN_MAX: Final = 16


def keys_of(patterns: Collection[str]) -> list[list[bytes]]:
    """Return at most KEYS_MAX keys, in up to two lists of keys with the same length."""
    # all Services have the same end, so their start says more; of other names the end does
    names = {(_encode(each), ".svc." in each) for each in patterns}
    for limit in range(_KEY_LEN_MAX, 0, -1):
        lengths = sorted({min(len(name), limit) for name, _ in names})
        lengths = sorted({*lengths[:1], *lengths[-1:]})
        keys = set()
        for name, is_service in names:
            length = max(each for each in lengths if each <= len(name))
            keys.add(name[:length] if is_service else name[-length:])
        if len(keys) <= KEYS_MAX:
            break
    return [sorted(key for key in keys if len(key) == length) for length in lengths]


def _encode(pattern: str) -> bytes:
    labels = (*pattern.removeprefix("*.").encode().split(b"."), b"")
    return bytes(each & MASK for label in labels for each in (len(label), *label))
