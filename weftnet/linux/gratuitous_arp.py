"""This module announces that an IP address has a new MAC address.

It sends gratuitous ARP for IPv4, and unsolicited neighbour advertisements for IPv6. The first
announcement is sent as soon as the interface has the address. It is repeated after 100 ms and after
1 s, because the bridge port may not forward yet, and a router on another host may still be learning
where the MAC address is (docs/protocol/attachments.md#attaching-a-container). A background thread
sends the repeats, so that no caller waits for them.

    Ethernet  ff:ff:ff:ff:ff:ff | own MAC | 0x0806
    ARP       0x0001 0x0800 6 4 0x0001 | own MAC | address | 00:00:00:00:00:00 | address

    Ethernet  33:33:00:00:00:01 | own MAC | 0x86dd
    IPv6      hop limit 255 | address | ff02::1
    ICMPv6    136 0 checksum | override | address | option 2: own MAC

Ref: RFC 5227 §3 (announcement); RFC 4861 §4.4, §7.2.6.
"""

from __future__ import annotations

import heapq
import itertools
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Address, Family, checksum
from weftnet.base.names import Mac
from weftnet.linux import uapi

#: Pauses between the announcements of one address.
GAPS_S: Final = (0.1, 0.9)
#: Maximum number of announcements that wait for a repeat, since each holds a file descriptor.
#: Further announcements are sent only once.
_WAITING_MAX: Final = 512
_HEAD: Final = struct.Struct("!HHBBH")
#: Version, payload length, next header, hop limit.
_IPV6_HEAD: Final = struct.Struct("!IHBB")
_ALL_NODES: Final = IPv6Address("ff02::1").packed
_ADVERTISEMENT: Final = 136
_OVERRIDE: Final = b"\x20\0\0\0"
#: Type and length (in units of 8 bytes) of the option "target link-layer address".
_TARGET_MAC: Final = b"\2\1"


def announcement(mac: Mac, address: Address) -> bytes:
    """Build the frame that announces an address of either family at ``mac``."""
    if isinstance(address, IPv4Address):
        return gratuitous_arp(mac, address)
    ends = address.packed + _ALL_NODES
    body = _OVERRIDE + address.packed + _TARGET_MAC + mac.octets
    length = 4 + len(body)
    summed = struct.pack("!HHBx", length, socket.IPPROTO_ICMPV6, _ADVERTISEMENT) + ends + body
    icmp = struct.pack("!BxH", _ADVERTISEMENT, checksum(summed)) + body
    ethernet = b"\x33\x33" + _ALL_NODES[-4:] + mac.octets + Family.IPV6.ethertype.to_bytes(2)
    return ethernet + _IPV6_HEAD.pack(6 << 28, length, socket.IPPROTO_ICMPV6, 255) + ends + icmp


def gratuitous_arp(mac: Mac, address: IPv4Address) -> bytes:
    """Build the 42-byte frame that announces ``address`` at ``mac``."""
    ethernet = b"\xff" * 6 + mac.octets + uapi.ETH_P_ARP.to_bytes(2, "big")
    own = address.packed
    head = _HEAD.pack(uapi.ARPHRD_ETHER, uapi.ETH_P_IP, 6, 4, uapi.ARPOP_REQUEST)
    return ethernet + head + mac.octets + own + bytes(6) + own


def announcing_socket(ifname: str) -> socket.socket:
    """Open a socket that sends frames through ``ifname``. Call this in the interface's namespace.

    Raises:
        NetlinkError: the socket cannot be opened or bound to the interface.
    """
    try:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        try:
            sock.bind((ifname, 0))
            sock.setblocking(False)
        except BaseException:
            sock.close()
            raise
    except OSError as err:
        raise NetlinkError("announce on", ifname, err.strerror or "", err.errno or 0) from err
    return sock


@dataclass(slots=True, order=True)
class _Waiting:
    when: float
    number: int
    key: str = field(compare=False)
    sock: socket.socket = field(compare=False)
    frames: list[bytes] = field(compare=False)
    gaps_s: tuple[float, ...] = field(compare=False)
    over: bool = field(compare=False, default=False)

    def send(self) -> None:
        """Send the frames, unless the interface is gone or down."""
        for frame in self.frames:
            try:
                self.sock.send(frame)
            except OSError:
                break  # The remaining frames would fail too.


def _start(work: Callable[[], None], name: str) -> bool:
    """Start a thread, and return False if the host cannot start any more threads."""
    try:
        threading.Thread(target=work, name=name, daemon=True).start()
    except RuntimeError:
        return False
    return True


class ArpAnnouncer:
    """Sends announcements and their repeats. Its threads end when there is nothing to do.

    One thread sends the repeats, and another closes the sockets. If the host cannot start a thread,
    announcements are not repeated, and the caller has to wait while the socket is closed.
    """

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._waiting: list[_Waiting] = []
        self._sending: _Waiting | None = None
        self._finished: list[socket.socket] = []
        self._numbers = itertools.count()
        self._repeating = self._closing = False

    def announce(self, key: str, sock: socket.socket, frames: Iterable[bytes]) -> None:
        """Send ``frames`` now and after each pause in ``GAPS_S``, and then close ``sock``."""
        waiting = _Waiting(0.0, next(self._numbers), key, sock, list(frames), GAPS_S)
        waiting.send()
        with self._condition:
            waiting.over = len(self._waiting) >= _WAITING_MAX
            self._again_or_close(waiting)
            if self._waiting and not self._repeating:
                self._repeating = _start(self._repeat, "announcer")
                if not self._repeating:
                    self.close()

    def cancel(self, key: str) -> None:
        """Cancel the repeats for ``key``.

        Their sockets are closed soon, because an open socket keeps its network namespace alive.
        """
        self._stop(lambda waiting: waiting.key == key)

    def close(self) -> None:
        """Cancel all repeats; their sockets are closed soon after."""
        self._stop(lambda _: True)

    def _stop(self, chosen: Callable[[_Waiting], bool]) -> None:
        with self._condition:
            if self._sending is not None and chosen(self._sending):
                self._sending.over = True
            stopped = [each for each in self._waiting if chosen(each)]
            self._waiting = [each for each in self._waiting if not chosen(each)]
            heapq.heapify(self._waiting)
            for each in stopped:
                each.over = True
                self._again_or_close(each)

    def _again_or_close(self, each: _Waiting) -> None:
        """Schedule the next repeat of ``each``, or close its socket. The caller holds the lock."""
        if each.gaps_s and not each.over:
            each.when, each.gaps_s = time.monotonic() + each.gaps_s[0], each.gaps_s[1:]
            heapq.heappush(self._waiting, each)
        else:
            self._finished.append(each.sock)
            self._closing = self._closing or _start(self._close, "announcer-close")
            if not self._closing:
                self._finished.pop().close()
        self._condition.notify()

    def _repeat(self) -> None:
        with self._condition:
            while self._waiting:
                if (pause := self._waiting[0].when - time.monotonic()) > 0:
                    self._condition.wait(pause)
                    continue
                self._sending = heapq.heappop(self._waiting)
                self._condition.release()
                try:
                    self._sending.send()
                finally:
                    self._condition.acquire()
                    sent, self._sending = self._sending, None
                self._again_or_close(sent)
            self._repeating = False

    def _close(self) -> None:
        while True:
            with self._condition:
                finished, self._finished = self._finished, []
                if not finished:
                    self._closing = False
                    return
            for sock in finished:
                sock.close()
