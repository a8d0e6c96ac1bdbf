"""Tests of a container that starts while its node is still creating the bridge."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from weftnet.base.errors import CniError
from weftnet.cni.config import parse_base, parse_weave_net
from weftnet.cni.gateway import Bridge, Bridges
from weftnet.cni.weave_net import await_bridge
from weftnet.linux.rtnetlink import RouteSocket

CONFIG = parse_weave_net(
    parse_base(b'{"cniVersion": "1.0.0", "name": "weave", "type": "weave-net"}'), {}
)
THERE = Bridge("02:00:00:00:00:01")


def _bridges(*lookups: Bridge) -> Bridges:
    """Return one of these lookup results at each request."""
    remaining = list(lookups)

    async def work(_: Callable[[], Any]) -> Any:
        return remaining.pop(0)

    return Bridges(cast("RouteSocket", None), work)


@pytest.mark.anyio
async def test_a_bridge_created_since_the_last_lookup_is_found() -> None:
    await await_bridge(_bridges(Bridge(), THERE), CONFIG, "weave", lambda: None)


@pytest.mark.anyio
async def test_a_bridge_that_is_not_there_on_a_ready_node_is_missing() -> None:
    with pytest.raises(CniError, match="bridge weave is missing"):
        await await_bridge(_bridges(Bridge(), Bridge()), CONFIG, "weave", lambda: None)
