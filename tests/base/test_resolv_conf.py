"""Tests that the parser of resolv.conf files copes with any content."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.resolv_conf import parse_resolver


@given(st.text(max_size=200))
def test_any_resolver_file(text: str) -> None:
    json.dumps(parse_resolver(text))
