"""Tests that an attach that fails halfway leaves nothing behind."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.containers.attached_node import FailingCall, on_a_host, running
from tests.containers.wires import (
    RealBridge,
    addresses_in,
    interface,
    links_here,
    links_in,
    new_netns,
)
from tests.native.namespace import in_new_netns
from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.cni.codes import CniCode
from weftnet.cni.dispatch import translate
from weftnet.containers.interfaces import DesiredInterface
from weftnet.linux import link_requests as req
from weftnet.linux.link_requests import Route
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import Response, RouteSocket
from weftnet.linux.settings import interfaces as sysctl

WANTED = DesiredInterface(
    "c1",
    (interface("10.32.0.2/12"), interface("10.33.0.2/24")),
    routes=(Route(ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_address("192.0.2.1")),),
    multicast_route=True,
)
STEPS_MAX = 40


@in_new_netns
@pytest.mark.parametrize("late", [False, True])
def test_a_fault_in_any_exchange_with_the_kernel(
    monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    fault = FailingCall()
    with RealBridge.up() as wire:
        monkeypatch.setattr(
            RouteSocket, "_exchange", fault.around(RouteSocket._exchange, late=late)
        )
        for step in range(1, STEPS_MAX):
            inner = wire.netns()
            fault.arm(step)
            try:
                wire.attacher.attach(inner, WANTED)
            except NetlinkError:
                fault.arm(0)
                assert links_in(inner) == {"lo"}, step
                assert links_here() == {"lo", "weave"}, step
            else:
                break
        assert 6 < step < STEPS_MAX - 1


@in_new_netns
def test_a_fault_in_any_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    fault = FailingCall()
    with RealBridge.up() as wire:
        monkeypatch.setattr(sysctl, "_set", fault.around(sysctl._set))
        for step in range(1, STEPS_MAX):
            inner = wire.netns()
            fault.arm(step)
            try:
                wire.attacher.attach(inner, WANTED)
            except NetlinkError:
                assert links_in(inner) == {"lo"}, step
                assert links_here() == {"lo", "weave"}, step
            else:
                break
        assert step == 12


@in_new_netns
def test_a_fault_while_adding_undoes_only_the_addition(monkeypatch: pytest.MonkeyPatch) -> None:
    fault = FailingCall()
    with RealBridge.up() as wire:
        inner = wire.container("c1", "10.32.0.2/12")
        monkeypatch.setattr(RouteSocket, "_exchange", fault.around(RouteSocket._exchange))
        for step in range(1, STEPS_MAX):
            fault.arm(step)
            try:
                wire.attacher.attach(inner, WANTED)
            except NetlinkError:
                assert addresses_in(inner) == ["10.32.0.2/12"], step
            else:
                break
        assert addresses_in(inner) == ["10.32.0.2/12", "10.33.0.2/24"]


@in_new_netns
def test_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    with RealBridge.up() as wire:
        inner = wire.netns()

        def interrupted(*_: object) -> None:
            raise KeyboardInterrupt

        monkeypatch.setattr(wire.attacher, "_await_forwarding", interrupted)
        with pytest.raises(KeyboardInterrupt):
            wire.attacher.attach(inner, WANTED)
        assert links_in(inner) == {"lo"}


def test_a_full_bridge_is_reported() -> None:
    answer = Response(req.join(7, "vethwepl0000000", 2), errno.EXFULL)
    with pytest.raises(NetlinkError, match="vethwepl0000000: the bridge has as many ports as"):
        answer.check()


@on_a_host
@pytest.mark.parametrize("threads", [0, 1, 2])
async def test_an_attach_without_a_free_thread_leaves_nothing(tmp_path: Path, threads: int) -> None:
    """The host's last process ID is taken after ``threads`` of the attach have run."""
    left, run = iter(range(threads)), Netns.run

    def run_while_any_is_left(netns: Netns, function: Callable[[], object]) -> object:
        if next(left, None) is None:
            threading.stack_size(1 << 60)  # which the C library refuses
        return run(netns, function)

    with new_netns() as one:
        async with running(tmp_path) as node:
            with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as undo:
                patch.setattr(Netns, "run", run_while_any_is_left)
                undo.callback(threading.stack_size, 0)
                with pytest.raises(PlatformError, match="no further process or thread") as caught:
                    await node.attach("c1", one)
            assert translate(caught.value).code == CniCode.TRY_AGAIN
            assert (links_in(one), node.owned(), node.store.load()) == ({"lo"}, {}, [])
            await node.attach("c1", one)
            await node.clean()
