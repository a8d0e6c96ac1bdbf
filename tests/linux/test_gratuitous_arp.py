"""Tests of gratuitous ARP: the frame, its three transmissions, and the clean-up afterwards."""

from __future__ import annotations

import socket
import threading
from ipaddress import IPv4Address

import pytest

from tests.native.namespace import in_new_netns
from weftnet.base.errors import NetlinkError
from weftnet.base.names import Mac
from weftnet.linux.gratuitous_arp import ArpAnnouncer, announcing_socket, gratuitous_arp

MAC = Mac.parse("62:66:3f:b7:2e:c1")


def test_the_frame() -> None:
    frame = gratuitous_arp(MAC, IPv4Address("10.32.0.3"))
    assert frame.hex(" ", 2) == (
        "ffff ffff ffff 6266 3fb7 2ec1 0806 "
        "0001 0800 0604 0001 6266 3fb7 2ec1 0a20 0003 0000 0000 0000 0a20 0003"
    )


@pytest.mark.slow
def test_an_announcement_is_made_three_times() -> None:
    announcer = ArpAnnouncer()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        theirs.settimeout(20)
        announcer.announce("one", ours, [b"first", b"second"])
        received = [theirs.recv(100) for _ in range(6)]
        assert received == [b"first", b"second"] * 3
        assert theirs.recv(100) == b""  # it is closed


@pytest.mark.slow
def test_without_a_thread_there_is_one_announcement_and_later_ones_are_repeated() -> None:
    announcer = ArpAnnouncer()
    for stack_size, count in ((1 << 60, 1), (0, 3)):  # the C library refuses the first size
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        threading.stack_size(stack_size)
        try:
            announcer.announce("one", ours, [b"frame"])
        finally:
            threading.stack_size(0)
        with theirs:
            theirs.settimeout(20)
            assert list(iter(lambda: theirs.recv(100), b"")) == [b"frame"] * count  # noqa: B023


def test_cancelling_closes_the_socket() -> None:
    announcer = ArpAnnouncer()
    pairs = {key: socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for key in "ab"}
    for key, (ours, theirs) in pairs.items():
        theirs.settimeout(20)
        announcer.announce(key, ours, [key.encode()])
        assert theirs.recv(10) == key.encode()
    announcer.cancel("a")
    assert pairs["a"][1].recv(10) == b""  # closed, and nothing said before
    assert pairs["b"][0].fileno() != -1
    announcer.close()
    while pairs["b"][1].recv(10):
        pass  # it may have been repeated meanwhile
    for _, theirs in pairs.values():
        theirs.close()


def test_the_thread_ends_and_another_begins() -> None:
    announcer = ArpAnnouncer()
    for _ in range(2):
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        before = set(threading.enumerate())
        announcer.announce("x", ours, [b"."])
        new = set(threading.enumerate()) - before
        (thread,) = [each for each in new if each.name == "announcer"]
        announcer.cancel("x")
        thread.join(20)
        assert not thread.is_alive()
        theirs.close()


def test_nobody_listening_is_no_error() -> None:
    announcer = ArpAnnouncer()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    theirs.close()
    announcer.announce("x", ours, [b"."])
    announcer.close()


@in_new_netns
def test_no_interface() -> None:
    with pytest.raises(NetlinkError, match="announce on eth7"):
        announcing_socket("eth7")
