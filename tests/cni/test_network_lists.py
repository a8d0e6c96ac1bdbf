"""Tests that a port gets its qdisc at once only if no later CNI plugin may need another qdisc."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from weftnet.cni.install import CONFLIST, ConflistOptions, conflist
from weftnet.cni.network_lists import may_add_qdisc


def _ours(*extra: str) -> str:
    options = ConflistOptions(extra=[{"type": each} for each in extra])
    return json.dumps(conflist(options, ["1.0.0"]))


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({CONFLIST: _ours()}, False),
        ({CONFLIST: _ours("tuning"), "99-other.conflist": _ours("bandwidth")}, False),
        ({"10-weave.conf": '{"name": "weave", "type": "weave-net"}'}, False),
        ({CONFLIST: _ours("bandwidth")}, True),
        ({CONFLIST: _ours("unknown")}, True),
        ({CONFLIST: _ours(), "00-multus.conf": '{"name": "weave", "type": "multus"}'}, True),
        ({CONFLIST: _ours(), "weave/limit.conf": '{"type": "bandwidth"}'}, True),
        ({CONFLIST: _ours().replace('"weave"', '"other"')}, True),
        ({CONFLIST: _ours()[:-9]}, True),
        ({}, True),
    ],
)
def test_plugins_that_may_follow(tmp_path: Path, files: dict[str, str], expected: bool) -> None:
    directory = tmp_path / "net.d"
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    assert may_add_qdisc(directory, "weave") is expected
