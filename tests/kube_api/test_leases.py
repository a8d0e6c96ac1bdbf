"""Tests of the client for Kubernetes Leases, against a server over TLS."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.cluster.server import ApiServer, listen
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.leases import Lease, Leases

pytestmark = pytest.mark.anyio


@pytest.mark.fake_clock
async def test_only_the_current_version_is_changed(tmp_path: Path) -> None:
    with ApiServer(tmp_path, listen()) as server:
        leases = Leases(Api(Server.of(server.environ)))
        wanted = Lease("weft-a", "n1", 1_700_000_000.25, 30, {"weft/x": "1"}, {"weft/y": "2"})
        first = await leases.write(wanted)
        assert first is not None
        assert replace(first, uid="", version="") == wanted
        assert await leases.write(wanted) is None
        second = await leases.write(replace(first, holder=""))
        assert second is not None
        assert await leases.write(first) is None
        assert not await leases.delete(first)
        assert await leases.write(Lease("weft-b"))
        assert [page async for page in leases.pages("weft/x")] == [[second]]
        assert await leases.get("weft-a") == second
        assert await leases.delete(second)
        assert await leases.write(second) is None
        assert await leases.get("weft-a") is None
        server.forbids_leases = True
        with pytest.raises(ApiError, match="403"):
            await leases.get("weft-b")
