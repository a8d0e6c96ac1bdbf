"""Fixtures for the simulations of the mesh."""

from __future__ import annotations

import pytest

from weftnet.mesh.gossip.replication import Replication


@pytest.fixture
def received(monkeypatch) -> list[int]:
    """List the sizes of the messages that all hosts receive on the channel of any table."""
    sizes = []
    for name in ("on_unicast", "on_broadcast"):
        handler = getattr(Replication, name)

        def counting(self, source, data, now, handler=handler):
            sizes.append(len(data))
            return handler(self, source, data, now)

        monkeypatch.setattr(Replication, name, counting)
    return sizes
