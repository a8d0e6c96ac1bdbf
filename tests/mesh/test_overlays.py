"""Tests that a node offers only the overlays that meet the connection's requirements."""

from __future__ import annotations

import ipaddress
import random

import pytest

from weftnet.base.names import PeerName
from weftnet.mesh.core import MeshCore
from weftnet.mesh.options import MeshOptions

TRUSTED = (ipaddress.ip_network("192.0.2.0/24"),)


@pytest.mark.parametrize(
    ("password", "addr", "offered"),
    [
        (None, "198.51.100.1:6783", ("fastdp", "sleeve")),
        (b"secret", "198.51.100.1:6783", ("sleeve",)),
        (b"secret", "192.0.2.7:6783", ("fastdp", "sleeve")),
    ],
)
def test_offers(password: bytes | None, addr: str, offered: tuple[str, ...]) -> None:
    name = PeerName.parse("ce:01::1")
    options = MeshOptions(name, "us", 1, password=password, trusted_subnets=TRUSTED)
    core = MeshCore(options, 0.0, random.Random(1))
    core.factory.unencrypted_overlays = ("fastdp",)
    core.accepted(addr, 0.0)
    (connection,) = core.connections()
    assert connection.offered == offered
    core.factory.sealed_overlays = ("fastdp",)
    core.accepted(addr, 1.0)
    assert {each.offered for each in core.connections()} == {offered, ("fastdp", "sleeve")}
