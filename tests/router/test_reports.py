"""Tests of what the router reports about a neighbour that has moved, or whose link is lossy."""

from __future__ import annotations

import random
import time

import pytest
from msgspec.structs import replace

from tests.native.batch_content import put_captured, put_datagram
from tests.router.fakes import FakeSocket, apply, new_table
from tests.router.tables import P1, P2, US
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    ForwarderReport,
    OverlayFailed,
    OverlayMessage,
    PeerSpec,
    Snapshot,
    ToControl,
    UnicastRoute,
)
from weftnet.contract.overlays import FAST, FRAGMENTS_ACK, MTU_ACK
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.forwarder import TIMEOUT_S
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.fast_path import NoFastPath
from weftnet.router.reports import forwarder_reports

UID = 77
HOME, AWAY = "192.0.2.2", "192.0.2.22"
FRAME = b"\xff" * 6 + b"\2" * 6 + b"\x88\xb5" + bytes(50)
_HEAD_LEN = 20
_KIND_AT = 22


class RouterWithFakeNeighbour:
    """A router with frames for P1, which sends no heartbeats. Echoes have this ``loss``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.loss, self._rng = 1000.0, 0.0, random.Random(0)
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        self.datapath, self._batch, self._udp = Datapath(), Batch(), FakeSocket()
        lib.wn_echoes_set_clock(self.datapath.c, round(self.now * 1e6))
        self.table = new_table(self.datapath)
        self.said: list[ToControl] = []
        box = SealedBox(self.datapath)
        self.connections = SleeveConnections(
            self.datapath, self.table, self._udp, box, self.said.append, lambda *_: 1500
        )
        self.fast = NoFastPath("--no-fastdp", self.table, EspManager(6784))
        self.route(via=P1)
        self.heartbeat(HOME)
        self.run(3)

    def route(self, via: bytes) -> None:
        first = ConnectionSpec(P1, HOME, 6783, uid=UID, conn=1, established=True, echoes=True)
        connections = (first, replace(first, peer=P2, addr="192.0.2.3", conn=2, echoes=False))
        peers, routes = (
            (PeerSpec(P1, ""), PeerSpec(P2, "")),
            (UnicastRoute(P1, via), UnicastRoute(P2, P2)),
        )
        floods = (BroadcastRoute(US, (P1,)),)
        apply(self.table, Snapshot(1, US, "", peers, connections, routes, floods), self.now)
        self.connections.update(is_snapshot=True)

    def heartbeat(self, addr: str) -> None:
        kinds = lib.WN_EVENT_SPECIAL, lib.WN_SPECIAL_HEARTBEAT
        self.connections.special(P1, Event(*kinds, False, 0, addr, 6783, 22, 0, UID))

    def receive(self, frame: bytes, addr: str = HOME) -> None:
        self._batch.reset()
        put_datagram(self._batch, P1 + P1 + US + len(frame).to_bytes(2, "big") + frame, addr, 6783)
        lib.wn_decap(self.datapath.c, self._batch.c, int(self.now))

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            lib.wn_echoes_set_clock(self.datapath.c, round(self.now * 1e6))
            self._batch.reset()
            put_captured(self._batch, FRAME)
            lib.wn_lookup(self.datapath.c, self._batch.c, 0)
            lib.wn_encap(self.datapath.c, self._batch.c, 0)
            self.connections.liveness.tick()
            self.connections._timeout(P1, self.now)
            while self._udp.sent:
                for data in self._udp.sent.pop().datagrams:
                    self._answer(bytearray(data[_HEAD_LEN:]))

    def _answer(self, frame: bytearray) -> None:
        if len(frame) == lib.WN_FRAG_TEST_LEN:
            self.connections.control(OverlayMessage(P1, 1, FRAGMENTS_ACK))
        elif len(frame) != lib.WN_ECHO_LEN:
            size = (len(frame) - lib.WN_ETH_LEN).to_bytes(2, "big")
            self.connections.control(OverlayMessage(P1, 1, MTU_ACK, size))
        elif self._rng.random() >= self.loss:
            frame[_KIND_AT] += 1
            self.receive(bytes(frame))

    @property
    def report(self) -> ForwarderReport:
        reports = forwarder_reports(self.datapath, self.table, self.connections, self.fast, None)
        return next(each for each in reports if each.peer == P1)

    @property
    def has_failed(self) -> bool:
        return any(isinstance(each, OverlayFailed) for each in self.said)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> RouterWithFakeNeighbour:
    return RouterWithFakeNeighbour(monkeypatch)


def test_an_address_is_not_wrong_once_the_neighbour_has_moved_there(
    node: RouterWithFakeNeighbour,
) -> None:
    node.receive(FRAME, AWAY)
    assert node.report.degraded.endswith(f"the wrong address, {AWAY}")
    node.heartbeat(AWAY)
    assert node.report.degraded == ""


def test_a_wrong_address_is_forgotten_while_echoes_come_from_the_right_one(
    node: RouterWithFakeNeighbour,
) -> None:
    node.receive(FRAME, AWAY)
    node.run(5)
    assert AWAY in node.report.degraded
    node.run(7)
    assert node.report.degraded == ""


def test_only_a_route_by_a_relay_is_called_a_detour(node: RouterWithFakeNeighbour) -> None:
    node.loss = 0.4
    node.run(20)
    for via, text in ((P2, "frames take a detour"), (P1, "no better route is known")):
        node.route(via)
        assert node.report.degraded.endswith(f"lossy: {text}")


def test_a_very_lossy_link_stays_connected_and_lossy_until_it_is_down(
    node: RouterWithFakeNeighbour,
) -> None:
    node.loss = 0.84  # 60 % in each direction
    node.run(40)
    for _ in range(int(2 * TIMEOUT_S)):
        node.run(1)
        report = node.report
        assert (report.lossy, report.silent, node.has_failed) == (True, False, False)
        assert report.loss == pytest.approx(0.8, abs=0.19)
        assert report.degraded == "lossy: no better route is known"
    assert node.report.silences
    node.loss = 1
    node.run(21)
    assert (node.report.lossy, node.report.silent, node.report.loss) == (False, True, 1)
    node.run(TIMEOUT_S - 20)
    assert node.has_failed


def test_vxlan_with_too_few_echoes_has_the_loss_of_its_sleeve(
    node: RouterWithFakeNeighbour, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.fast, "off_reason", lambda _: "")
    assert (node.report.overlay, node.report.loss) == (FAST, 0)
