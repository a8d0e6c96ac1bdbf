"""Tests of reading text files with different byte order marks, encodings and line endings."""

from __future__ import annotations

import pytest

from weftnet.base.text import EncodingError, decode_text, without_mark

TEXT = 'name = "Zürich"\nport = 6783\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_byte_order_mark_and_line_endings_do_not_change_the_text(
    encoding: str, line_end: str
) -> None:
    assert decode_text(TEXT.replace("\n", line_end).encode(encoding)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_other_encodings_are_named(encoding: str) -> None:
    name = encoding.upper()[:6]
    with pytest.raises(EncodingError, match=f"^it is saved as {name}; save it as UTF-8$"):
        decode_text(TEXT.encode(encoding))


def test_a_code_page_is_not_guessed() -> None:
    with pytest.raises(EncodingError, match=r"^line 2 is not UTF-8 text; save"):
        decode_text(("port = 6783\n" + TEXT).encode("latin-1"))


def test_bytes_that_are_no_text_stay_as_they_are() -> None:
    for content in (b"", b"\0", b"\0\0", b"\xef\xbb", b"a\xff", bytes(range(1, 256))):
        assert without_mark(content) == content
    assert without_mark(b"\xef\xbb\xbf") == b""
