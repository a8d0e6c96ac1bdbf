"""Helpers that read policy files, and return the result or the error."""

from __future__ import annotations

from typing import Any

import pytest

from tests.policy.manifests import read_manifests
from tests.policy.world import policy
from weftnet.base.errors import ConfigError
from weftnet.policy.files.records import Manifests

GOOD = policy("podSelector: {}", "good")


def as_json(name: str, **annotations: str) -> dict[str, Any]:
    """Return a NetworkPolicy as JSON's values."""
    meta = {"name": name, "annotations": annotations}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": meta}


def read(text: str, **more: Any) -> Manifests:
    """Read one file."""
    return read_manifests({"f.yaml": text.encode()}, **more)


def refusal(content: str | bytes) -> str:
    """Return the reason why a file is refused, without the name of the file."""
    raw = content if isinstance(content, bytes) else content.encode()
    with pytest.raises(ConfigError) as caught:
        read_manifests({"f.yaml": raw})
    text = str(caught.value)
    assert text.startswith("f.yaml")
    assert "\n" not in text
    return text.removeprefix("f.yaml").lstrip(":, ")
