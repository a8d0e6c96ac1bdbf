"""Tests that the type stub of the C binding matches the compiled module."""

from __future__ import annotations

import ast

import pytest

from weftnet.native import lib
from weftnet.native.build import type_stub

pytestmark = pytest.mark.native


def test_the_type_stub_has_every_name_of_the_module() -> None:
    (face,) = (node for node in ast.parse(type_stub()).body if isinstance(node, ast.ClassDef))
    names = {node.name for node in face.body if isinstance(node, ast.FunctionDef)}
    names |= {
        node.target.id
        for node in face.body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    }
    assert names == set(dir(lib))


def test_the_type_stub_has_the_types_of_arguments_and_results() -> None:
    lines = type_stub().splitlines()
    assert "    WN_MORE: Final[int]" in lines
    assert "    def wn_fdb_new(self, /) -> Any: ..." in lines
    assert "    def wn_fdb_free(self, fdb: Any, /) -> None: ..." in lines
    assert "    def wn_fdb_lookup(self, fdb: Any, mac: Any, now_s: int, /) -> int: ..." in lines
