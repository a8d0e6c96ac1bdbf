"""Tests of the router's connections: their IP family, the resulting MTU, and key expiry."""

from __future__ import annotations

import time

import msgspec
import pytest

from tests.router.fakes import FakeSocket, apply, new_table
from tests.router.tables import P1, US
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.contract.ipc import (
    ConnectionSpec,
    OpenPath,
    OverlayFailed,
    PeerSpec,
    Snapshot,
    ToControl,
)
from weftnet.crypto.renewal import EXPIRED, LIFETIME_S
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Datapath, Event, ForwarderStats
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.fast_path import FastPathRef, NoFastPath
from weftnet.router.fast_path.link import SILENT_S
from weftnet.router.liveness import Liveness

UID = 77
OUTBOUND = ConnectionSpec(P1, "192.0.2.2", 6783, uid=UID, conn=1, source="192.0.2.1")
INBOUND = ConnectionSpec(P1, "", 0, uid=UID, conn=2, outbound=False, source="2001:db8::1")
SEALED = msgspec.structs.replace(OUTBOUND, cipher="secretbox", key=bytes(32), renews_keys=True)


class RouterWithFakeSocket:
    """A router with one neighbour, over a path of 1500 bytes."""

    def __init__(self, connection: ConnectionSpec) -> None:
        self.datapath = Datapath()
        self.table = new_table(self.datapath)
        self.said: list[ToControl] = []
        box = SealedBox(self.datapath)
        self.connections = SleeveConnections(
            self.datapath, self.table, FakeSocket(), box, self.said.append, lambda *_: 1500
        )
        self.connect(connection)

    def connect(self, connection: ConnectionSpec) -> None:
        apply(self.table, Snapshot(1, US, "us", (PeerSpec(P1, "one"),), (connection,)), 0.0)
        self.connections.update(is_snapshot=True)

    def heartbeat(self, addr: str) -> None:
        event = Event(lib.WN_EVENT_SPECIAL, lib.WN_SPECIAL_HEARTBEAT, False, 0, addr, 1, 22, 0, UID)
        self.connections.special(P1, event)

    @property
    def stats(self) -> ForwarderStats:
        return self.datapath.forwarder_stats(0)


@pytest.mark.parametrize(
    ("cipher", "key", "mtu"), [("none", b"", 1418), ("secretbox", bytes(32), 1394)]
)
def test_ipv6_costs_20_bytes_more(cipher: str, key: bytes, mtu: int) -> None:
    node = RouterWithFakeSocket(msgspec.structs.replace(INBOUND, cipher=cipher, key=key))
    node.heartbeat("2001:db8::2")
    node.connections.refresh_kernel_mtu(0)
    assert (node.stats.addr, node.stats.mtu) == ("2001:db8::2", mtu)


def test_datagrams_fit_the_route_before_a_connection_is_established() -> None:
    """Frames flow while a connection replaces another, and several may share a datagram."""
    accepted = msgspec.structs.replace(INBOUND, source=OUTBOUND.source)
    node = RouterWithFakeSocket(OUTBOUND)
    assert node.stats.mtu == 1438
    node.connect(accepted)
    assert (node.stats.addr, node.stats.mtu) == (OUTBOUND.addr, 1438)
    node = RouterWithFakeSocket(accepted)
    node.heartbeat(OUTBOUND.addr)
    assert node.stats.mtu == 1438


def test_a_new_connection_takes_no_address_of_the_other_family() -> None:
    node = RouterWithFakeSocket(OUTBOUND)
    node.connect(INBOUND)
    assert node.stats.addr == ""
    node.heartbeat(OUTBOUND.addr)
    assert node.stats.addr == ""


@pytest.mark.parametrize(("addr", "taken"), [("2001:db8::2", True), ("2001:db9::2", False)])
def test_trusted_subnets_may_be_of_both_families(addr: str, taken: bool) -> None:
    node = RouterWithFakeSocket(
        msgspec.structs.replace(INBOUND, trusted=("192.0.2.0/24", "2001:db8::/64"))
    )
    node.heartbeat(addr)
    assert node.stats.addr == (addr if taken else "")


def test_a_handover_waits_only_while_a_former_key_may_be_in_use() -> None:
    first = msgspec.structs.replace(SEALED, overlaps=True)
    node = RouterWithFakeSocket(first)
    assert not node.connections.is_in_transition, "no frame has used this connection yet"
    node.connect(msgspec.structs.replace(first, heard_us=True))
    second = msgspec.structs.replace(first, conn=2, key=bytes(range(32)))
    node.connect(second)
    assert node.connections.is_in_transition
    node.connect(msgspec.structs.replace(second, heard_us=True))
    assert not node.connections.is_in_transition


def expired(datapath: Datapath) -> int:
    return datapath.counters()[COUNTER_NAMES.index(Counter.KEYS_EXPIRED)]


@pytest.mark.parametrize("renews", [False, True])
def test_a_connections_key_expires_if_the_neighbour_should_have_renewed_it(renews: bool) -> None:
    node = RouterWithFakeSocket(msgspec.structs.replace(SEALED, renews_keys=renews))
    node.connections._timeout(P1, time.monotonic() + LIFETIME_S)
    assert (OverlayFailed(P1, 1, EXPIRED) in node.said) == expired(node.datapath) == renews


def test_the_key_of_a_failed_connection_expires_once_without_control() -> None:
    node = RouterWithFakeSocket(SEALED)
    for after_s, count in ((LIFETIME_S / 2, 0), (LIFETIME_S, 1), (2 * LIFETIME_S, 1)):
        node.connections._timeout(P1, time.monotonic() + after_s)
        assert expired(node.datapath) == count


@pytest.mark.parametrize("renews", [False, True])
def test_a_paths_key_expires_likewise(renews: bool) -> None:
    datapath = Datapath()
    table = new_table(datapath)
    apply(table, Snapshot(1, US, "us", (PeerSpec(P1, "one"),), paths=True), 0.0)
    fast = FastPathRef(NoFastPath("none", table, EspManager(6784)))
    udp, box = FakeSocket(), SealedBox(datapath)
    paths = DirectPaths(
        datapath, table, udp, box, lambda _: None, fast, Liveness(datapath, udp, box)
    )
    paths.open(OpenPath(P1, UID, True, (), cipher="secretbox", key=bytes(32), renews_keys=renews))
    assert paths.opened[P1].terms.key != bytes(32)
    paths.opened[P1].keys.renewal.current.made_at -= LIFETIME_S
    paths._timeout(P1, time.monotonic())
    assert (P1 not in paths.opened) == expired(datapath) == renews


@pytest.mark.parametrize("esp", [False, True])
def test_after_a_handover_renewal_waits_until_the_neighbour_has_left_esp(esp: bool) -> None:
    node = RouterWithFakeSocket(msgspec.structs.replace(SEALED, fast=esp))
    node.connections.take_over({})
    keys = node.connections.get(P1).keys
    keys.renewal.due_at = now = time.monotonic()
    assert bool(keys.timeout(now + SILENT_S)) != esp
    assert keys.timeout(keys.deadline)
