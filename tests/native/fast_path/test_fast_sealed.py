"""Tests of the fast path between encrypted neighbours: no frame may pass unencrypted.

A mark on the datagrams replaces ESP, so the kernel needs no IPsec.
"""

from __future__ import annotations

import socket
import subprocess

import pytest

from tests.native.fast_path.host import (
    HERE,
    LOOPBACK,
    MTU,
    OURS,
    STRANGER,
    THEIRS,
    THERE,
    VXLAN_PORT,
    FastHost,
    fast_host,
)
from tests.native.namespace import in_new_netns
from tests.native.world import forwarder_of, frame_of, mac_of
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import set_key
from weftnet.linux.guards import Guards
from weftnet.native import lib
from weftnet.native.fast import Vnis

SO_MARK = 36


def seal(host: FastHost) -> None:
    """Encrypt the traffic with the neighbour from now on."""
    key = b"k" * lib.WN_KEY_LEN
    set_key(host.datapath, forwarder_of(1), Cipher.SECRETBOX, key, outbound=True)
    host.maps.set_peer(1, LOOPBACK, Vnis.of_short_ids(OURS, THEIRS), MTU, sealed=True)
    host.datapath.set_vxlan(forwarder_of(1), LOOPBACK)


def arrive(host: FastHost, frame: bytes, *, by_esp: bool) -> None:
    """Send a VXLAN datagram as the neighbour would, marked if it came by ESP."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.setsockopt(socket.SOL_SOCKET, SO_MARK, lib.WN_FAST_BY_ESP if by_esp else 0)
        vni = (OURS << 12 | THEIRS).to_bytes(3, "big")
        udp.sendto(b"\x08\0\0\0" + vni + b"\0" + frame, (LOOPBACK, VXLAN_PORT))
    assert host.underlay.receive()  # loopback shows what it carries


@in_new_netns
def test_nothing_unencrypted_leaves_for_a_closed_address_in_any_kernel_state() -> None:
    with fast_host() as host:
        Guards(VXLAN_PORT).attach(host.maps.guard)
        host.bridge.send(frame_of(HERE, THERE))
        assert host.sent() is not None  # the test can fail
        host.maps.block_cleartext(LOOPBACK, VXLAN_PORT)
        host.bridge.send(frame_of(HERE, THERE))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.sendto(b"a heartbeat", (LOOPBACK, VXLAN_PORT))
            udp.sendto(b"of the sleeve", (LOOPBACK, VXLAN_PORT - 1))
        assert host.captured() == 0
        assert b"of the sleeve" in host.underlay.receive()[1]  # and nothing before it
        host.maps.block_cleartext(LOOPBACK, 0)
        host.bridge.send(frame_of(HERE, THERE))
        assert host.sent() is not None


@pytest.mark.parametrize("by_esp", [False, True])
@in_new_netns
def test_known_frames_of_an_encrypted_neighbour_come_by_esp_alone(by_esp: bool) -> None:
    with fast_host() as host:
        seal(host)
        frame = frame_of(THERE, HERE)
        arrive(host, frame, by_esp=by_esp)
        if by_esp:
            assert host.delivered() == frame
        else:
            assert frames_handed_up(host) == []


@pytest.mark.parametrize("by_esp", [False, True])
@in_new_netns
def test_new_senders_behind_an_encrypted_neighbour_come_by_esp_alone(by_esp: bool) -> None:
    with fast_host() as host:
        seal(host)
        frame = frame_of(STRANGER, HERE)
        arrive(host, frame, by_esp=by_esp)
        assert frames_handed_up(host) == ([frame] if by_esp else [])
        assert (mac_of(STRANGER) in host.world.fdb()) == by_esp


def frames_handed_up(host: FastHost) -> list[bytes]:
    """Return the frames that the pipeline delivers from the packets that the kernel handed up."""
    batch = host.upcalls()
    assert batch is not None
    lib.wn_open(host.datapath.c, batch.c)
    return host.world.ingress(batch).frames


@in_new_netns
def test_heartbeats_tell_whether_they_came_by_esp() -> None:
    with fast_host() as host:
        beat = bytes(14) + (77).to_bytes(8, "big") + (100).to_bytes(2, "big")
        for by_esp in (False, True):
            arrive(host, beat.ljust(100, b"\0"), by_esp=by_esp)
            batch = host.upcalls()
            assert batch is not None
            assert [event.by_esp for event in batch.events()] == [by_esp]


@in_new_netns
def test_the_mark_means_nothing_for_a_neighbour_without_esp() -> None:
    """Other programs set that bit, too."""
    with fast_host() as host:
        seal(host)
        host.maps.clear_peer(1)
        host.datapath.set_vxlan(forwarder_of(1), "")
        arrive(host, frame_of(THERE, HERE), by_esp=True)
        assert frames_handed_up(host) == []
        assert host.world.drops() == {"drop_plain_on_encrypted": 1}


def tc(words: str) -> str:
    return subprocess.run(["tc", *words.split()], capture_output=True, text=True, check=True).stdout


@in_new_netns
def test_guards_go_with_their_qdisc_also_after_a_kill() -> None:
    with fast_host() as host:
        guards = Guards(VXLAN_PORT)
        for remover in (guards, Guards(VXLAN_PORT)):
            guards.attach(host.maps.guard)
            assert "weft" in tc("filter show dev lo egress")
            remover.remove()
            assert "clsact" not in tc("qdisc show dev lo")


@in_new_netns
def test_qdiscs_of_others_stay_and_an_ingress_qdisc_is_not_guarded() -> None:
    with fast_host() as host:
        guards = Guards(VXLAN_PORT)
        for kind, guarded in (("ingress", set()), ("clsact", {1})):
            tc(f"qdisc add dev lo {kind}")
            assert guards.can_guard(1) == bool(guarded)
            guards.attach(host.maps.guard)
            assert guards.interfaces == guarded
            assert tc("filter show dev lo ingress") == ""
            guards.remove()
            tc(f"qdisc del dev lo {kind}")
