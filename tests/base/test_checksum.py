"""Tests of Weftnet's Internet checksum, compared with RFC 1071 and the lab's implementation."""

from __future__ import annotations

import pytest

from weftnet.base.ip import checksum
from weftnet.lab import frames


def test_the_example_of_rfc_1071() -> None:
    assert checksum(bytes.fromhex("0001f203f4f5f6f7")) == 0x220D


@pytest.mark.parametrize("length", [1, 2, 19, 20, 1500])
def test_the_lab_computes_the_same_checksum(length: int) -> None:
    data = bytes((37 * at + 11) % 256 for at in range(length))
    assert checksum(data) == frames.checksum(data)
