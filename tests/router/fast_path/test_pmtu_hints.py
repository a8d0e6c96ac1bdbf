"""Tests of how the router learns from a real kernel that a path's MTU has fallen."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Set
from contextlib import asynccontextmanager

import anyio
from scapy.layers.inet import ICMP, IP, UDP
from scapy.layers.inet6 import IPv6

from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.base.ip import pack
from weftnet.router.fast_path import pmtu_hints

TARGET, OTHER = "192.0.2.7", "192.0.2.8"
#: Four bytes of IP options: three times "no operation", and the end of the list.
OPTIONS = bytes((1, 1, 1, 0))


@asynccontextmanager
async def _signs() -> AsyncIterator[list[Set[bytes]]]:
    sh("ip link set lo up")
    signs: list[Set[bytes]] = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(pmtu_hints.watch, signs.append)
        await until(
            lambda: len(sh("ss -Hwa").splitlines()) == 2 and " 0000000c " in _netlink(),
            "it listens",
        )
        yield signs
        tasks.cancel_scope.cancel()


def _netlink() -> str:
    return sh("cat /proc/self/net/netlink")


def _unreachable(target: str, code: int = 4) -> bytes:
    return bytes(ICMP(type=3, code=code) / IP(src="127.0.0.1", dst=target) / UDP())


def _send(*messages: bytes, options: bytes = b"") -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp:
        icmp.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, options)
        for message in messages:
            icmp.sendto(message, ("127.0.0.1", 0))


@in_netns
async def test_only_fragmentation_needed_names_a_target() -> None:
    async with _signs() as signs:
        _send(_unreachable(OTHER, code=3), bytes(ICMP()))
        _send(_unreachable(TARGET), options=OPTIONS)
        await until(lambda: bool(signs), "a sign")
        assert signs == [{socket.inet_aton(TARGET)}]


@in_netns
async def test_only_packet_too_big_names_a_target_of_ipv6() -> None:
    async with _signs() as signs:
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
            for kind in (1, 3, 2):
                quoted = bytes(IPv6(src="::1", dst=f"2001:db8::{kind}") / UDP())
                icmp.sendto(bytes([kind]).ljust(8, b"\0") + quoted, ("::1", 0))
        await until(lambda: bool(signs), "a sign")
        assert signs == [{pack("2001:db8::2")}]


@in_netns
async def test_many_messages_of_any_length_are_one_hint() -> None:
    whole = _unreachable(TARGET)
    async with _signs() as signs:
        _send(*(whole[:length] for length in range(2, len(whole) + 1)))
        await until(lambda: bool(signs), "a sign")
        assert [each for each in signs[0] if len(each) == 4] == [socket.inet_aton(TARGET)]
        assert len(signs) == 1


@in_netns
async def test_a_change_of_ipsec_is_a_hint() -> None:
    async with _signs() as signs:
        sh(f"ip xfrm policy add src 127.0.0.1 dst {TARGET} dir out")
        await until(lambda: bool(signs), "a sign")
        assert signs == [set()]


@in_netns
async def test_hints_go_on_after_the_socket_was_aborted() -> None:
    async with _signs() as signs:
        sh("ss -K -w -a")

        def received() -> bool:
            _send(_unreachable(TARGET))
            return bool(signs)

        await until(received, "a sign")
