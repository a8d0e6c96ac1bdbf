"""Tests that the kernel forwards frames to encrypted neighbours only by ESP, once keys are set."""

from __future__ import annotations

import itertools
import time
from typing import cast

import anyio.lowlevel
import msgspec
import pytest

from tests.router.fast_path.node import (
    ADDR,
    CLEAR,
    P1,
    SNAPSHOT,
    UID,
    US,
    RecordedMaps,
    RouterOnFakeKernel,
)
from weftnet.base.errors import NetlinkError
from weftnet.contract.ipc import ConnectionSpec, OverlayFailed, OverlayMessage, PeerSpec
from weftnet.crypto.esp import Offer
from weftnet.crypto.renewal import FIRST_S, GRACE_S, Renewal
from weftnet.linux.routes import Path
from weftnet.linux.xfrm import ANY_SPI, Association, Direction, Ipsec
from weftnet.native import lib
from weftnet.native.datapath import Event
from weftnet.router.fast_path import esp as fast_esp
from weftnet.router.fast_path import fast_path
from weftnet.router.fast_path.esp import INHERITED_S, EspLink, EspManager, esp_mtu

HERE = "192.0.2.9"
INTERFACE = 7
SESSION_KEY = b"s" * 32
IN, OUT = Direction(ADDR, HERE), Direction(HERE, ADDR)
SEALED = msgspec.structs.replace(CLEAR, cipher="secretbox", key=SESSION_KEY)
THEIRS = Offer(0xABCDEF, b"n" * 32)


class RecordedIpsec:
    """Associations and policies as a kernel would have them."""

    def __init__(self) -> None:
        self.keys: dict[tuple[Direction, int], bytes] = {}
        self.required: dict[Direction, int] = {}
        self.refuses = False

    def add(self, direction: Direction, spi: int, key: bytearray, *, inbound: bool) -> None:
        if self.refuses:
            raise NetlinkError("add association", "IPsec", "no")
        assert inbound == (direction == IN)
        assert inbound or direction in self.required  # never one without a policy
        assert (direction, spi) not in self.keys
        self.keys[direction, spi] = bytes(key)

    def require(self, direction: Direction, spi: int, *, inbound: bool) -> None:
        assert inbound == (direction == IN)
        if direction in self.required:  # frames flow, so the association has to be there
            assert (direction, spi) in self.keys or (inbound and spi == ANY_SPI)
        self.required[direction] = spi

    def remove(self, direction: Direction, spi: int) -> None:
        self.keys.pop((direction, spi), None)

    def allow(self, direction: Direction, *, inbound: bool) -> None:
        self.required.pop(direction, None)

    def is_there(self, direction: Direction, spi: int) -> bool:
        return (direction, spi) in self.keys

    def is_required(self, direction: Direction, *, inbound: bool) -> bool:
        return direction in self.required

    def own_associations(self) -> list[Association]:
        return [Association(direction, 0, True, spi) for direction, spi in self.keys]

    def test_support(self) -> None:
        """This kernel has all that is needed."""

    def close(self) -> None:
        """There is no socket."""


class Maps(RecordedMaps):
    """Refuse to forward what could leave unencrypted."""

    guarded: tuple[str, int] | None = None
    ipsec: RecordedIpsec

    def block_cleartext(self, addr: str, port: int) -> None:
        self.guarded = addr, port

    def set_peer(self, peer, addr, vnis, mtu, *, source="", sealed=False, packed=True):
        if mtu:
            assert sealed
            assert not packed
            assert self.guarded == (ADDR, 6784)
            assert set(self.ipsec.required) == {IN, OUT}
        super().set_peer(peer, addr, vnis, mtu)


class Devices:
    """The interface that leads to the neighbour has its guard."""

    guarded = frozenset({INTERFACE})


class SealedNode(RouterOnFakeKernel):
    """A router on a kernel with IPsec; ``connection`` is its only one."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, connection: ConnectionSpec = SEALED
    ) -> None:
        monkeypatch.setattr(fast_esp, "route", lambda *_: Path(HERE, INTERFACE))
        super().__init__(msgspec.structs.replace(SNAPSHOT, connections=(), unicast=()))
        self.ipsec = RecordedIpsec()
        self.kernel = self.fast.kernel.maps = Maps(self.datapath)
        self.kernel.ipsec = self.ipsec
        self.fast.kernel.esp_manager.ipsec = cast("Ipsec", self.ipsec)
        self.fast.kernel.guard = Devices.guarded.__contains__
        self.delta(connections=(connection,))

    def offers(self) -> list[Offer]:
        """Return the offers that the neighbour got from us."""
        return [
            Offer.decode(said.data)
            for said in self.said
            if isinstance(said, OverlayMessage) and (said.overlay, said.kind) == ("fastdp", 1)
        ]

    def beat(self, *, by_esp: bool = True, addr: str = ADDR) -> None:
        """A heartbeat comes."""
        kind = lib.WN_EVENT_VXLAN_HEARTBEAT
        self.fast.handle_heartbeat(Event(kind, 0, False, 0xFFFF, addr, 0, 1400, 0, UID, by_esp))


def test_the_kernel_forwards_frames_once_both_directions_have_their_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = SealedNode(monkeypatch)
    (ours,) = node.offers()
    assert node.ipsec.keys == {(IN, ours.spi): bytes(ours.key(SESSION_KEY, US))}
    node.delta(connections=(msgspec.structs.replace(SEALED, fast_offer=THEIRS.encode()),))
    assert node.ipsec.keys[OUT, THEIRS.spi] == THEIRS.key(SESSION_KEY, P1)
    assert node.kernel.forwarded == {}
    node.beat()
    assert node.kernel.forwarded == {1: (ADDR, 0x123, 0x456, 1386)}
    assert node.fast.off_reason(P1) == ""
    assert node.offers() == [ours]


@pytest.mark.anyio
async def test_ipsec_that_is_loaded_later_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    node = SealedNode(monkeypatch, msgspec.structs.replace(SEALED, fast=False))
    manager = node.fast.kernel.esp_manager
    manager.ipsec, attempts = None, itertools.count()

    def open_ipsec(_: int) -> RecordedIpsec:
        if next(attempts) < 2:
            raise NetlinkError("use", "IPsec", "the module is missing")
        return node.ipsec

    monkeypatch.setattr(fast_esp, "Ipsec", open_ipsec)
    monkeypatch.setattr(fast_path, "FAST_RETRY_S", (0.0, 0.0))
    monkeypatch.setattr(manager, "watch", lambda _: anyio.lowlevel.checkpoint())
    node.delta(connections=(msgspec.structs.replace(SEALED, conn=6),))
    assert not node.offers()
    await node.fast._watch_ipsec()
    (ours,) = node.offers()
    assert set(node.ipsec.keys) == {(IN, ours.spi)}


def ready(monkeypatch: pytest.MonkeyPatch, **changes: object) -> SealedNode:
    """A node whose kernel forwards the neighbour's frames."""
    with_offer = msgspec.structs.replace(SEALED, fast_offer=THEIRS.encode(), **changes)
    node = SealedNode(monkeypatch, with_offer)
    node.beat()
    assert node.kernel.forwarded
    return node


def test_unencrypted_or_foreign_heartbeats_do_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_offer = msgspec.structs.replace(SEALED, fast_offer=THEIRS.encode())
    node = SealedNode(monkeypatch, with_offer)
    node.beat(by_esp=False)
    node.beat(addr="192.0.2.77")
    assert node.kernel.forwarded == {}


@pytest.mark.parametrize("gone", ["policy", "associations"])
def test_after_an_ipsec_flush_the_router_encrypts_until_a_new_connection(
    gone: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = ready(monkeypatch)
    (node.ipsec.required if gone == "policy" else node.ipsec.keys).clear()
    node.fast.check_esp()
    assert node.kernel.forwarded == {}
    assert "IPsec was removed" in node.fast.off_reason(P1)
    assert OverlayMessage(P1, 5, 2, overlay="fastdp") in node.said
    node.fast.offer()
    node.beat()
    assert node.kernel.forwarded == {}  # the same keys would count from zero again
    assert node.ipsec.keys == {}
    again = msgspec.structs.replace(SEALED, conn=6, key=b"t" * 32, fast_offer=THEIRS.encode())
    node.delta(connections=(again,))
    node.beat()
    assert node.kernel.forwarded


def test_keys_are_not_made_again_when_a_link_ends_and_its_connection_goes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = ready(monkeypatch)
    node.delta(peers=(PeerSpec(P1, "one", -1),))
    assert node.kernel.forwarded == {}
    assert OverlayMessage(P1, 5, 2, overlay="fastdp") in node.said
    node.delta(peers=(PeerSpec(P1, "one", 0x456),))
    node.beat()
    assert node.kernel.forwarded == {}
    assert node.ipsec.keys == {}
    assert "were used before" in node.fast.off_reason(P1)


def test_esp_resumes_after_a_fallback_to_tcp(monkeypatch: pytest.MonkeyPatch) -> None:
    node = ready(monkeypatch)
    keys, forwarder = dict(node.ipsec.keys), node.connections.get(P1).forwarder
    for on_stream, reason in ((True, "frames go over TCP"), (False, "")):
        forwarder.use_stream(time.monotonic(), on=on_stream)
        node.fast.offer()
        assert bool(node.kernel.forwarded) is not on_stream
        assert node.fast.off_reason(P1) == reason
        assert node.ipsec.keys == keys


def test_a_weave_net_router_is_connected_to_again_after_a_flush(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = ready(monkeypatch, bridge_loses=True)
    node.fast.check_esp()
    assert not [said for said in node.said if isinstance(said, OverlayFailed)]
    node.ipsec.keys.clear()
    node.fast.check_esp()
    assert [said.conn for said in node.said if isinstance(said, OverlayFailed)] == [5]


def test_a_refusal_leaves_frames_to_the_router(monkeypatch: pytest.MonkeyPatch) -> None:
    node = SealedNode(monkeypatch)
    node.ipsec.refuses = True
    node.delta(connections=(msgspec.structs.replace(SEALED, fast_offer=THEIRS.encode()),))
    node.beat()
    assert node.kernel.forwarded == {}
    assert "it is encrypted, and add association IPsec: no" in node.fast.off_reason(P1)
    assert node.ipsec.keys == {}
    assert node.ipsec.required == {}


def test_a_message_that_is_not_an_offer_leaves_frames_to_the_router(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = SealedNode(monkeypatch, msgspec.structs.replace(SEALED, fast_offer=b"x" * 63))
    node.beat()
    assert node.kernel.forwarded == {}
    assert "not an offer" in node.fast.off_reason(P1)


def test_an_interface_without_guard_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Devices, "guarded", frozenset({1}))
    node = SealedNode(monkeypatch)
    assert node.ipsec.keys == {}
    assert "interface" in node.fast.off_reason(P1)


def test_the_end_of_a_connection_removes_its_associations(monkeypatch: pytest.MonkeyPatch) -> None:
    node = ready(monkeypatch)
    node.delta(connections_gone=(P1,), unicast=())
    assert node.kernel.forwarded == {}
    assert node.ipsec.keys == {}
    assert node.ipsec.required == {}


def test_keys_of_a_router_that_hands_over_are_not_made_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = SealedNode(monkeypatch, msgspec.structs.replace(SEALED, fast=False))
    node.fast.kernel.esp_manager.take_over([SEALED])
    node.delta(connections=(msgspec.structs.replace(SEALED, fast_offer=THEIRS.encode()),))
    assert node.ipsec.keys == {}
    assert "another router has used" in node.fast.off_reason(P1)


def test_a_packet_fits_the_path_with_esp_around_it() -> None:
    for path in range(1280, 1520):
        overlay = path - 86
        encrypted = (8 + 8 + 14 + esp_mtu(overlay) + 2 + 3) & ~3  # UDP, VXLAN, Ethernet, trailer
        assert 20 + 8 + 8 + encrypted + 16 <= path
        assert overlay - esp_mtu(overlay) <= 1


def test_at_each_step_of_a_renewal_the_receiver_has_the_senders_association() -> None:
    kernels = RecordedIpsec(), RecordedIpsec()
    ends = [Renewal.begin(SESSION_KEY, 0, initiates=each, agreed=True) for each in (True, False)]
    links = [
        EspLink(cast("Ipsec", kernel), HERE, ADDR, names)
        for kernel, names in zip(kernels, ((US, P1), (P1, US)), strict=True)
    ]

    def update() -> set[bytes]:
        for side in (0, 1):
            links[side].update(ends[side], links[1 - side].offer)
            assert links[side].intact()
        for sender, receiver in (kernels, kernels[::-1]):
            spi = sender.required[OUT]
            assert sender.keys[OUT, spi] == receiver.keys[IN, spi]
            assert receiver.required[IN] in (spi, ANY_SPI)
        return {key for kernel in kernels for key in kernel.keys.values()}

    before, message = update(), ends[0].timeout(FIRST_S)
    for side in (1, 0, 1, 0):
        message = ends[side].receive(message, FIRST_S)
        assert update() > before
    for end in ends:
        end.timeout(FIRST_S + GRACE_S)
    after = update()
    assert len(after) == len(after - before) == 2
    assert ANY_SPI not in (kernel.required[IN] for kernel in kernels)


@pytest.mark.parametrize("weave_net", [False, True])
def test_the_previous_routers_associations_go_once_they_are_unused(
    weave_net: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ipsec, manager = ready(monkeypatch).ipsec, EspManager(6784)
    monkeypatch.setattr(fast_esp, "Ipsec", lambda _: ipsec)
    handed = msgspec.structs.replace(SEALED, bridge_loses=weave_net)
    manager.take_over([handed])
    manager.open(remove_old=False)
    ipsec.keys[IN, 999] = b"of the new router"
    manager.remove_inherited([handed], time.monotonic())
    assert len(ipsec.keys) == 3
    manager.remove_inherited([handed], time.monotonic() + INHERITED_S)
    assert len(ipsec.keys) == (3 if weave_net else 1)
    manager.remove_inherited([], time.monotonic() + INHERITED_S)
    assert list(ipsec.keys) == [(IN, 999)]
