"""Tests of the lock that allows one node per host, while another node or Weave Net is running."""

from __future__ import annotations

import socket
from pathlib import Path

import anyio
import pytest

from weftnet.base.errors import ConfigError
from weftnet.control.node_lock import NodeLock

pytestmark = pytest.mark.anyio


async def test_a_weave_net_router_is_waited_for(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as router:
        where = router.getsockname()
        with NodeLock(tmp_path / "router.sock", standby=True, replaces=where) as place:
            assert place.is_taken()
            with anyio.move_on_after(0.3) as waiting:
                await place.wait()
            assert waiting.cancelled_caught
            router.close()
            assert not place.is_taken()
            with anyio.fail_after(10):
                await place.wait()


async def test_without_standby_there_is_no_wait(tmp_path: Path) -> None:
    with NodeLock(tmp_path / "router.sock", standby=False) as place:
        assert not place.is_taken()
        assert not place.is_wanted()
        await place.wait()
        (tmp_path / "launch.lock").chmod(0o600)
    with pytest.raises(ConfigError, match="cannot lock"):
        NodeLock(Path("/proc/none/router.sock"), standby=False).__enter__()
