"""Tests of which neighbours' frames the kernel may forward by plain VXLAN.

It must never forward those of an encrypted connection, not even for a moment.
"""

from __future__ import annotations

import time

import msgspec
import pytest

from tests.router.fast_path.node import (
    ADDR,
    CLEAR,
    P1,
    SNAPSHOT,
    UID,
    US,
    RouterOnFakeKernel,
    has_key,
)
from weftnet.contract.ipc import (
    OverlayFailed,
    OverlayMessage,
    PeerSpec,
    Snapshot,
)
from weftnet.contract.overlays import HEARTBEAT_ACK


def test_the_kernel_forwards_frames_once_both_ends_got_heartbeats() -> None:
    node = RouterOnFakeKernel()
    assert node.kernel.forwarded == {}
    node.heartbeat()
    assert node.kernel.forwarded == {1: (ADDR, 0x123, 0x456, 1438)}
    assert node.kernel.owners == {0x123: US, 0x456: P1}
    assert OverlayMessage(P1, 5, 0, overlay="fastdp") in node.said
    assert node.fast.off_reason(P1) == ""


def test_a_connection_that_becomes_encrypted_leaves_the_kernel_before_its_key_is_applied() -> None:
    node = RouterOnFakeKernel()
    node.heartbeat()
    encrypted = msgspec.structs.replace(CLEAR, conn=6, cipher="secretbox", key=b"k" * 32)
    node.delta(connections=(encrypted,))
    assert node.kernel.forwarded == {}
    assert node.kernel.had_key_when_removed == [False]
    assert has_key(node.datapath)
    node.heartbeat()
    node.fast.offer()
    assert node.kernel.forwarded == {}
    assert node.fast.off_reason(P1) == "it is encrypted"


@pytest.mark.parametrize("cipher", ["secretbox", "aes-256-gcm"])
def test_an_encrypted_connection_is_never_the_kernels(cipher: str) -> None:
    encrypted = msgspec.structs.replace(CLEAR, cipher=cipher, key=b"e" * 32)
    node = RouterOnFakeKernel(msgspec.structs.replace(SNAPSHOT, connections=(encrypted,)))
    node.heartbeat()
    assert node.kernel.forwarded == {}
    assert not [said for said in node.said if getattr(said, "overlay", "") == "fastdp"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"connections": (msgspec.structs.replace(CLEAR, conn=6, fast=False),)}, "peer does not"),
        (
            {
                "connections": (
                    msgspec.structs.replace(CLEAR, conn=6, fast=False, not_offered="x!"),
                )
            },
            "x!",
        ),
        ({"connections": (msgspec.structs.replace(CLEAR, conn=6, port=7000),)}, "port 7000"),
        ({"peers": (PeerSpec(P1, "one", -1),)}, "no short ID"),
    ],
)
def test_what_ends_the_fast_path(changes: dict[str, object], reason: str) -> None:
    node = RouterOnFakeKernel()
    node.heartbeat()
    node.delta(**changes)
    assert node.kernel.forwarded == {}
    assert reason in node.fast.off_reason(P1)


def test_a_neighbour_that_is_gone_leaves_nothing_behind() -> None:
    node = RouterOnFakeKernel()
    node.heartbeat()
    node.delta(connections_gone=(P1,), peers_gone=(P1,), unicast=())
    assert node.kernel.forwarded == {}
    assert node.kernel.owners == {0x123: US}


def test_another_short_id_is_used_at_once() -> None:
    node = RouterOnFakeKernel()
    node.heartbeat()
    node.delta(peers=(PeerSpec(US, "us", 0x777),))
    assert node.kernel.forwarded == {1: (ADDR, 0x777, 0x456, 1438)}
    # neighbours may not know it yet
    assert node.kernel.owners == {0x123: US, 0x777: US, 0x456: P1}


def test_a_heartbeat_of_another_connection_changes_nothing() -> None:
    node = RouterOnFakeKernel()
    node.heartbeat(UID + 1)
    assert node.kernel.forwarded == {}


def test_packets_are_no_longer_than_the_neighbours_bridge_takes() -> None:
    """Weave Net's takes 1376 bytes and silently drops longer packets."""
    weave = msgspec.structs.replace(CLEAR, bridge_loses=True)
    node = RouterOnFakeKernel(msgspec.structs.replace(SNAPSHOT, connections=(weave,)))
    node.heartbeat(length=14 + 1376)
    assert node.kernel.forwarded == {1: (ADDR, 0x123, 0x456, 1376)}
    assert node.datapath.forwarder_stats(0).mtu == 1376


@pytest.mark.parametrize("weave_net", [True, False])
def test_floods_to_weave_net_stay_in_the_kernel(weave_net) -> None:
    node = RouterOnFakeKernel(with_connection(bridge_loses=weave_net))
    node.heartbeat()
    assert node.kernel.packed != weave_net


def test_acknowledgement_over_tcp_is_enough_for_the_sleeve_alone() -> None:
    quiet = msgspec.structs.replace(CLEAR, fast_heard_us=False)
    node = RouterOnFakeKernel(msgspec.structs.replace(SNAPSHOT, connections=(quiet,)))
    node.connections.control(OverlayMessage(P1, 5, HEARTBEAT_ACK))
    node.heartbeat()
    assert node.kernel.forwarded == {}
    node.delta(connections=(CLEAR,))
    assert node.kernel.forwarded == {1: (ADDR, 0x123, 0x456, 1438)}


def test_vxlan_leaves_from_and_goes_to_the_sleeves_addresses() -> None:
    node = RouterOnFakeKernel(with_connection(source="192.0.2.9"))
    node.heartbeat(addr="198.51.100.1")  # as from a host with two links
    assert node.kernel.forwarded == {1: (ADDR, 0x123, 0x456, 1438)}
    assert node.kernel.source == "192.0.2.9"


def test_a_neighbour_by_ipv6_needs_heartbeats_of_that_family() -> None:
    node = RouterOnFakeKernel(with_connection(addr="2001:db8::1", source="2001:db8::9"))
    node.heartbeat()
    assert node.kernel.forwarded == {}
    node.heartbeat(length=14 + 1418, addr="2001:db8::1")
    assert node.kernel.forwarded == {1: ("2001:db8::1", 0x123, 0x456, 1418)}


def test_the_router_encrypts_over_ipv6() -> None:
    node = RouterOnFakeKernel(
        with_connection(addr="2001:db8::1", cipher="secretbox", key=b"6" * 32)
    )
    assert node.fast.off_reason(P1) == "it is encrypted, and ESP is used over IPv4 only"


def test_a_heartbeat_from_outside_the_trusted_subnets_does_not_count() -> None:
    node = RouterOnFakeKernel(with_connection(trusted=("192.0.2.0/29", "fd00::/8")))
    node.heartbeat(addr="192.0.2.200")
    assert node.kernel.forwarded == {}
    assert "from 192.0.2.200, outside --trusted-subnets" in node.fast.off_reason(P1)
    node.heartbeat()
    assert node.kernel.forwarded


def test_a_new_unencrypted_connection_does_not_inherit_an_untrusted_address() -> None:
    node = RouterOnFakeKernel(with_connection(cipher="secretbox", key=b"i" * 32))
    clear = msgspec.structs.replace(CLEAR, conn=6, addr="", port=0, trusted=("198.51.100.0/24",))
    node.delta(connections=(clear,))
    assert node.datapath.forwarder_stats(0).addr == ""


@pytest.mark.parametrize("weave_net", [True, False])
def test_after_a_loss_of_vxlan_only_weave_net_is_connected_to_again(weave_net, monkeypatch) -> None:
    """It ignores the message, and keeps its flows until the routes change."""
    node = RouterOnFakeKernel(with_connection(bridge_loses=weave_net))
    node.heartbeat()
    later = time.monotonic() + 3600
    monkeypatch.setattr(time, "monotonic", lambda: later)
    node.fast.offer()
    assert node.kernel.forwarded == {}
    assert any(isinstance(said, OverlayFailed) for said in node.said) == weave_net
    assert (OverlayMessage(P1, 5, 2, overlay="fastdp") in node.said) != weave_net


def with_connection(**changes: object) -> Snapshot:
    connection = msgspec.structs.replace(CLEAR, **changes)
    return msgspec.structs.replace(SNAPSHOT, connections=(connection,))
