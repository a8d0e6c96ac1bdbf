"""Tests of how remedies are reworded for a node in a container, and of its commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.control.processes import weft
from weftnet.base import node_container
from weftnet.base.node_container import in_local_terms
from weftnet.linux import open_files


@pytest.mark.parametrize(
    ("text", "reworded"),
    [
        ("weft launch puts it back", "a start of the node's container puts it back"),
        ("or weft launch --capture packet", "or create the node's container with --capture packet"),
        (open_files.REMEDY, "65536 of the node's container), and restart the node's container"),
    ],
)
def test_a_remedy_is_reworded_only_in_the_container(
    text: str, reworded: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert in_local_terms(text) == text
    monkeypatch.setattr(node_container, "MARK", tmp_path)
    once = in_local_terms(text)
    assert once.endswith(reworded)
    assert in_local_terms(once) == once  # weft doctor repeats the node's warnings


def test_a_password_in_the_arguments_is_refused() -> None:
    done = weft("docker-node", "--password=secret")
    assert done.returncode == 1
    assert "use --password-file" in done.stderr
    assert "secret" not in done.stderr
