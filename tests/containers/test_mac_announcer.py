"""Tests that containers' MAC addresses are announced periodically, and when a router joins.

Otherwise other routers would never learn of a container that sends nothing.
"""

from __future__ import annotations

import anyio
import pytest

from tests.host.netns_host import in_netns, sh
from tests.native.namespace import KernelSide, no_ip6
from weftnet.containers import mac_announcer
from weftnet.containers.mac_announcer import MacAnnouncer, announcement
from weftnet.contract.floods import DIRECTED_MAC
from weftnet.linux.devices import PORT

MACS = [bytes((2, 0, 0, 0, 0, number)) for number in (1, 2)]


def test_rarp_frame() -> None:
    frame = announcement(MACS[0])
    assert len(frame) == 60
    assert frame[:14] == b"\xff" * 6 + MACS[0] + b"\x80\x35"
    assert frame[14:42] == bytes.fromhex("0001080006040003") + 2 * (MACS[0] + bytes(4))


@in_netns
async def test_only_the_router_is_notified_while_it_answers_senders() -> None:
    no_ip6()
    sh("ip link add br0 type bridge; ip link add near type veth peer name far")
    sh(f"ip link add {PORT} type veth peer name router")
    sh(f"ip link set near master br0; ip link set {PORT} master br0")
    sh("; ".join(f"ip link set {name} up" for name in ("br0", "near", "far", PORT, "router")))
    announcer = MacAnnouncer("br0", lambda: MACS, lambda: True)
    with pytest.MonkeyPatch.context() as monkeypatch, KernelSide("router", vnet=False) as port:
        monkeypatch.setattr(mac_announcer, "GAPS_S", (0.01,))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(announcer.run)
            announcer.peers_changed(frozenset({b"one"}))
            frame = b""
            while frame[12:14] != b"\x80\x35":
                _, frame = await anyio.to_thread.run_sync(port.receive)
            assert frame == announcement(MACS[0], DIRECTED_MAC)
            tasks.cancel_scope.cancel()


@pytest.mark.slow
@in_netns
async def test_announced_on_join_and_periodically() -> None:
    no_ip6()
    sh("ip link add br0 type bridge; ip link add near type veth peer name far")
    sh("ip link set near master br0")
    sh("ip link set br0 up; ip link set near up; ip link set far up")
    monkeypatch = pytest.MonkeyPatch()
    monkeypatch.setattr(mac_announcer, "GAPS_S", (0.01,))
    announcer = MacAnnouncer("br0", lambda: MACS)
    with monkeypatch.context(), KernelSide("far", vnet=False) as port:

        async def received() -> list[bytes]:
            found: list[bytes] = []
            while len(found) < len(MACS):
                _, frame = await anyio.to_thread.run_sync(port.receive)
                if frame[12:14] == b"\x80\x35":  # the bridge has something to say, too
                    found.append(frame[6:12])
            return found

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(announcer.run)
            announcer.peers_changed(frozenset({b"one"}))
            assert await received() == MACS
            announcer.peers_changed(frozenset({b"one", b"two"}))
            assert await received() == MACS
            announcer.peers_changed(frozenset({b"two"}))  # nobody new
            with pytest.raises(TimeoutError):
                await received()
            monkeypatch.setattr(mac_announcer, "PERIOD_S", 0.01)
            announcer.peers_changed(frozenset({b"two", b"three"}))
            for _ in range(3):
                assert await received() == MACS
            tasks.cancel_scope.cancel()
    monkeypatch.undo()
