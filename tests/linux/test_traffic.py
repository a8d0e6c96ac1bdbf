"""Tests of reading the byte counters of interfaces."""

from __future__ import annotations

from weftnet.linux.traffic import parse, read_bytes

_TEXT = """\
Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo
    lo:    1200      10    0    0    0     0          0         0     3400      10    0    0    0
eth0:1: 5 1 0 0 0 0 0 0 7 1 0 0 0 0 0 0
"""


def test_bytes_of_every_interface() -> None:
    assert parse(_TEXT) == {"lo": (3400, 1200), "eth0:1": (7, 5)}
    assert "lo" in read_bytes()
