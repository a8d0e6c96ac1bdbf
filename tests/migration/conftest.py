"""Fixtures that provide a host's root directory, and a directory for our own state."""

from __future__ import annotations

from pathlib import Path

import pytest

from weftnet.host.files import HostFiles


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Make the empty root directory of a host."""
    root = tmp_path / "host"
    root.mkdir()
    return root


@pytest.fixture
def files(root: Path) -> HostFiles:
    """Return the files of that host."""
    return HostFiles(str(root))


@pytest.fixture
def prefix(tmp_path: Path) -> str:
    """Return the prefix of our own state, in another directory."""
    return f"{tmp_path}/state/weft-"
