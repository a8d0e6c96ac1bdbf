"""Tests of how a container's DNS names are read from the runtime's CNI request."""

from __future__ import annotations

from typing import Any

import pytest

from weftnet.cni.fields import requested_names


@pytest.mark.parametrize(
    ("raw", "args", "names"),
    [
        ({}, {}, ()),
        ({}, {"K8S_POD_NAME": "web"}, ("web",)),
        ({}, {"NERDCTL_CNI_DHCP_HOSTNAME": "web", "IgnoreUnknown": "1"}, ("web",)),
        (
            {"runtimeConfig": {"aliases": ["db", "web", 5, ""]}},
            {"K8S_POD_NAME": "web"},
            ("web", "db"),
        ),
        ({"name": "b", "runtimeConfig": {"aliases": {"a": ["x"], "b": ["y"]}}}, {}, ("y",)),
        ({"name": "c", "runtimeConfig": {"aliases": {"a": ["x"]}}}, {}, ()),
        ({"name": [], "runtimeConfig": {"aliases": {"a": ["x"]}}}, {}, ()),
        ({"runtimeConfig": "x"}, {}, ()),
    ],
)
def test_requested_names(raw: dict[str, Any], args: dict[str, str], names: tuple[str, ...]) -> None:
    assert requested_names(raw, args) == names
