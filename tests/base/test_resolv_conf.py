"""Tests that the parser of resolv.conf files copes with any content."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.resolv_conf import parse_resolver


@given(st.text(max_size=200), st.binary(max_size=20))
def test_stray_bytes_do_not_hide_a_server(text: str, stray: bytes) -> None:
    found = parse_resolver(b"nameserver 192.0.2.1\n" + text.encode() + stray)
    assert json.loads(json.dumps(found))["nameservers"][0] == "192.0.2.1"


@pytest.mark.parametrize("start", [b"\xef\xbb\xbf", b"# Z\xfcrich\r\n", b"\xff\0\n"])
def test_a_file_as_people_save_it(start: bytes) -> None:
    found = parse_resolver(start + b"nameserver 192.0.2.1\r\nsearch a.example\r\n")
    assert found == {"nameservers": ["192.0.2.1"], "search": ["a.example"]}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_is_not_taken_for_an_empty_file(encoding: str) -> None:
    with pytest.raises(ValueError, match="save it as UTF-8"):
        parse_resolver("nameserver 192.0.2.1\n".encode(encoding))
