"""Tests of when the node creates docker_gwbridge itself, and when it leaves that to Docker."""

from __future__ import annotations

import pytest

from tests.docker.driver import Listing
from weftnet.docker import gateway_bridge
from weftnet.docker.engine import EngineError
from weftnet.docker.gateway_bridge import GatewayBridge

pytestmark = pytest.mark.anyio


class Creating(Listing):
    """An API that records the networks that it is to create, beside no VPN."""

    def __init__(self):
        super().__init__()
        self.created = []

    async def create_network(self, spec):
        self.created.append(spec.name)

    async def free_beside_vpn(self):
        return None


@pytest.mark.parametrize(("pause_s", "created"), [(3600, []), (0, ["docker_gwbridge"])])
async def test_after_a_failure_the_node_does_not_race_with_dockers_own_creation(
    monkeypatch, pause_s, created
):
    monkeypatch.setattr(gateway_bridge, "is_missing", lambda _: True)
    monkeypatch.setattr(gateway_bridge, "WAIT_S", pause_s)
    engine = Creating()
    bridge = GatewayBridge(engine, engine)
    engine.is_up = False
    with pytest.raises(EngineError):
        await bridge.provide()
    engine.is_up = True
    await bridge.provide()
    assert engine.created == created
