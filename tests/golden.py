"""Loader for the test vectors in tests/vectors, which were recorded from Weave Net."""

from __future__ import annotations

import functools
import json
from pathlib import Path
from typing import Any

DIRECTORY = Path(__file__).parent / "vectors"


@functools.cache
def load(name: str) -> Any:
    """Content of ``tests/vectors/<name>.json``."""
    return json.loads((DIRECTORY / f"{name}.json").read_text(encoding="utf-8"))
