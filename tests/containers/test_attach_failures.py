"""Attachment when something fails in the middle: nothing is left of it."""

from __future__ import annotations

import errno
import ipaddress

import pytest

from tests.containers.attached_node import Fault
from tests.containers.wires import Wire, addresses_in, interface, links_here, links_in
from tests.native.namespace import in_new_netns
from weftnet.base.errors import NetlinkError
from weftnet.containers.interfaces import DesiredInterface
from weftnet.linux import link_requests as req
from weftnet.linux.link_requests import Route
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
    fault = Fault()
    with Wire.up() as wire:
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
    fault = Fault()
    with Wire.up() as wire:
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
        assert step == 11


@in_new_netns
def test_a_fault_while_adding_takes_only_that_away(monkeypatch: pytest.MonkeyPatch) -> None:
    fault = Fault()
    with Wire.up() as wire:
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
    with Wire.up() as wire:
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
