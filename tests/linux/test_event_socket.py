"""Tests of the loop that reacts to rtnetlink events, on a real kernel."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Interface

import anyio
import uvloop

from tests.native.namespace import in_new_netns
from tests.waiting import until
from weftnet.base.reconciler import failing_tasks
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket, route_events, watch_rtnetlink
from weftnet.linux.rtnetlink import RouteSocket

_GROUP = uapi.RTMGRP_IPV4_IFADDR
_LOOPBACK = 1


def _add_addresses(first: int, count: int = 1) -> None:
    with RouteSocket() as netlink:
        for number in range(first, first + count):
            netlink.one(req.add_address(_LOOPBACK, IPv4Interface(f"10.0.0.{number}/32")))


def _run(watch: Callable[[], Awaitable[None]], steps: Callable[[], Awaitable[None]]) -> None:
    """Run ``watch`` on the node's event loop until ``steps`` has finished."""

    async def main() -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch)
            await steps()
            tasks.cancel_scope.cancel()

    anyio.run(main, backend_options={"loop_factory": uvloop.new_event_loop})


@in_new_netns
def test_a_burst_causes_one_call_and_silence_causes_none() -> None:
    calls: list[None] = []

    async def steps() -> None:
        await anyio.sleep(0.05)
        assert len(calls) == 0
        _add_addresses(1, 10)
        await until(lambda: calls)
        await anyio.sleep(0.1)
        assert len(calls) == 1

    with route_events(_GROUP) as events:
        _run(partial(events.watch, lambda: calls.append(None), pause_s=0.01), steps)


@in_new_netns
def test_with_an_interval_the_call_is_repeated_after_the_pause() -> None:
    calls: list[None] = []

    async def steps() -> None:
        await until(lambda: len(calls) == 1)
        _add_addresses(1)
        await until(lambda: len(calls) == 3)

    with route_events(_GROUP) as events:
        _run(partial(events.watch, lambda: calls.append(None), pause_s=0.01, interval_s=600), steps)


@in_new_netns
def test_the_loop_outlasts_an_overflow() -> None:
    losses: list[bool] = []

    def read(events: EventSocket) -> bool:
        found, lost = events.take()
        if found or lost:
            losses.append(lost)
        return False

    async def steps() -> None:
        await anyio.sleep(0.05)  # Let the loop wait on the socket.
        _add_addresses(1, 100)
        await until(lambda: losses == [True])
        _add_addresses(200)
        await until(lambda: losses == [True, False])

    with EventSocket(socket.NETLINK_ROUTE, _GROUP, buffer_bytes=4096) as events:
        _run(partial(events.watch, lambda: None, read=read), steps)


@in_new_netns
def test_after_a_failure_the_callback_is_called_again_without_an_event() -> None:
    calls: list[None] = []

    def on_change() -> None:
        calls.append(None)
        if len(calls) == 1:
            raise OSError("refused")

    async def steps() -> None:
        await until(lambda: failing_tasks().get("watch addresses") == "refused")
        await until(lambda: len(calls) == 2)
        _add_addresses(1)
        await until(lambda: len(calls) == 3)

    _run(partial(watch_rtnetlink, "watch addresses", _GROUP, on_change), steps)
