"""Tests of how text from other hosts is made safe to show."""

from __future__ import annotations

import pytest

from weftnet.base.log import Nicknames
from weftnet.base.names import parse_nickname
from weftnet.base.text import printable

PERSIAN = "\u0633\u0631\u0648\u0631\u200c\u0647\u0627"


@pytest.mark.parametrize("name", [PERSIAN, "\U0001f469\u200d\U0001f4bb", "東京"])
def test_a_name_keeps_the_joiners_of_its_spelling(name: str) -> None:
    assert printable(name) == parse_nickname(name) == name
    known = Nicknames()
    known.update({bytes(range(6)): name})
    assert known.of("00:01:02:03:04:05") == name


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("h\u200c1", r"h\u200c1"),
        ("é\u200c\u200c", "é\u200c\\u200c"),
        ("é\u202e\x1b\n\x7f\x85\udc80\U000e0001", r"é\u202e\x1b\x0a\x7f\x85\udc80\U000e0001"),
    ],
)
def test_other_invisible_characters_are_escaped(text: str, shown: str) -> None:
    assert printable(text) == shown
