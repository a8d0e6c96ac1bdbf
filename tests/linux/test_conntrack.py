"""Tests of deleting conntrack entries, in a separate network namespace."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from functools import partial

import pytest
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.base.ip import Family, pack
from weftnet.linux.packet_filter.conntrack import (
    delete_address_flows,
    delete_flows,
    dumps_for,
    flow_addresses,
)
from weftnet.linux.packet_filter.revoked_flows import Changes, mark_flows

PORT = 6783


def _ports() -> list[int]:
    found = []
    with NFCTSocket() as kernel:
        for entry in list(kernel.dump()):
            proto = entry.get_attr("CTA_TUPLE_ORIG").get_attr("CTA_TUPLE_PROTO")
            found.append(int(proto.get_attr("CTA_PROTO_DST_PORT")))
    return sorted(found)


@in_new_netns
def test_flows_of_the_data_path_are_forgotten_and_no_others() -> None:
    sh("ip link set lo up; nft add table ip t")
    sh("nft 'add chain ip t c { type filter hook output priority 0; }'")
    sh("nft add rule ip t c ct state new accept")
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ours,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other,
    ):
        for receiver, port in ((ours, PORT), (other, PORT + 7)):
            receiver.bind(("127.0.0.1", port))
            sender.sendto(b"x", ("127.0.0.1", port))
        sender.sendto(b"x", ("127.0.0.1", PORT))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as second:
            second.sendto(b"x", ("127.0.0.1", PORT))
    assert _ports() == [PORT, PORT, PORT + 7]
    assert delete_flows(PORT, is_destination="192.0.2.1".__eq__) == 0
    assert delete_flows(PORT) == 2
    assert _ports() == [PORT + 7]
    assert delete_flows(PORT) == 0


@in_new_netns
def test_nothing_to_forget() -> None:
    assert delete_flows(PORT) == 0


@in_new_netns
def test_the_flows_of_an_address_are_forgotten_also_behind_a_service() -> None:
    sh("ip link set lo up; nft add table ip t")
    sh("nft 'add chain ip t n { type nat hook output priority -100; }'")
    sh("nft add rule ip t n ip daddr 127.0.0.9 dnat to 127.0.0.2")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for address in ("127.0.0.2", "127.0.0.3", "127.0.0.9"):
            sender.sendto(b"x", (address, 9))
            sender.connect(("0.0.0.0", 0))  # forget the refusal
    assert len(_ports()) == 3
    assert flow_addresses() == {bytes([127, 0, 0, each]) for each in (1, 2, 3)}
    assert delete_address_flows([]) == 0
    assert delete_address_flows(["127.0.0.46", "127.0.0.2"]) == 2
    assert len(_ports()) == 1


def _send(source: str, destination: str, port: int = 9) -> None:
    with socket.socket(Family.of(source).af, socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.sendto(b"", (destination, port))


def _fill_table() -> None:
    """Add 20,000 flows from 127.0.0.1 to one port of 127.0.0.2, behind a Service."""
    sh("ip link set lo up; ip address add fd00::2 dev lo nodad; nft add table inet t")
    sh("nft 'add chain inet t n { type nat hook output priority -100; }'")
    sh("nft add rule inet t n ct state new")
    sh("nft add rule inet t n ip daddr 127.0.0.8 dnat ip to 127.0.0.3")
    sh("nft add rule inet t n ip daddr 127.0.0.9 udp dport 9 dnat ip to 127.0.0.2:7")
    for port in range(10_000, 30_000):
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.bind(("127.0.0.1", port))
            sender.sendto(b"", ("127.0.0.9", 9))


def _cheaply(call: Callable[[], object]) -> object:
    """Return the result of a call that does far less in Python than one step for each flow."""
    events: list[str] = []
    sys.setprofile(lambda _frame, event, _arg: events.append(event))
    try:
        result = call()
    finally:
        sys.setprofile(None)
    assert len(events) < 15_000
    return result


@pytest.mark.slow
@in_new_netns
def test_a_large_table_is_not_read_in_python() -> None:
    _fill_table()
    assert delete_address_flows([]) == 0
    assert len(dumps_for([pack("127.0.0.3"), pack("fd00::2")])) == 3
    for others in (0, 1, 200):
        _send("127.0.0.3", "127.0.0.1")
        _send("127.0.0.1", "127.0.0.8")
        _send("fd00::2", "::1")
        _send("::1", "fd00::2")
        _send("::1", "::1", PORT)
        _send("127.0.0.1", "127.0.0.1", PORT)
        addresses = [*(f"10.0.0.{each}" for each in range(others)), "fd00::2", "127.0.0.3"]
        assert _cheaply(partial(delete_address_flows, addresses)) == 4
        assert _cheaply(partial(delete_flows, PORT, *range(100, 100 + others))) == 2

    def sweep(*, revoke: bool) -> Changes:
        return mark_flows([pack("127.0.0.2")], lambda *_: revoke, lambda _: None, lambda: None)

    assert _cheaply(partial(sweep, revoke=False)) == Changes()
    assert sweep(revoke=True) == Changes(revoked=20_000)
    for _ in range(20):  # flows that pass do not hide the marked ones
        _send("127.0.0.1", "127.0.0.9")
    assert sweep(revoke=False) == Changes(restored=20_000)
    assert delete_address_flows(["127.0.0.2"]) > 20_000
    assert _ports() == []
