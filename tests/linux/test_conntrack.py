"""Conntrack entries, in a network namespace of their own."""

from __future__ import annotations

import socket

from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.linux.packet_filter.conntrack import delete_address_flows, delete_flows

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
    assert delete_address_flows([]) == 0
    assert delete_address_flows(["127.0.0.46", "127.0.0.2"]) == 2
    assert len(_ports()) == 1
