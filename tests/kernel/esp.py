"""Harness for two hosts on an encrypted fast path, with a capture of their underlay traffic."""

from __future__ import annotations

import socket
import sys
import time
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

import anyio

from weftnet.lab.host import Host, weft_environment
from weftnet.lab.node import Node
from weftnet.lab.process import Process
from weftnet.lab.sniff import Packet

_PATIENCE_S: Final = 100.0
_PORT: Final = 5001
_VXLAN: Final = 6784
#: What is said between them; it must not be seen on the underlay.
_WORDS: Final = b"for nobody else. "
_SPOKEN: Final = _WORDS * 70


def begin(side: int, host: Host, other: Host) -> Process:
    """Start tests/kernel/esp_end.py on a host."""
    argv = (sys.executable, "-m", "tests.kernel.esp_end", str(side), host.address, other.address)
    return host.spawn(*argv, env=weft_environment())


async def says(end: Process, what: str) -> None:
    """Wait until the last thing that an end said of the kernel is this."""
    with anyio.move_on_after(_PATIENCE_S):
        while end.returncode is None:
            said = [line for line in end.stdout().splitlines() if line != "captured"]
            if said and what in said[-1]:
                return
            await anyio.sleep(0.05)
    raise AssertionError(f"it did not say: {what}: {end.describe()}")


class Talk:
    """Datagrams from one host or container to another, one after the other."""

    def __init__(self, source: Node, target: Node) -> None:
        self._receiver = target.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self._receiver.bind(("", _PORT))
        self._sender = source.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._sender.close()
        self._receiver.close()

    def send(self, address: str, count: int = 1) -> None:
        """Say it so many times."""
        for _ in range(count):
            self._sender.sendto(_SPOKEN, (address, _PORT))

    def forget(self) -> None:
        """Discard the datagrams that have arrived so far."""
        self._receiver.setblocking(False)
        with suppress(BlockingIOError):
            while self._receiver.recv(65535):
                pass

    def until_received(self, address: str, count: int) -> None:
        """Talk until so many datagrams have arrived."""
        limit = time.monotonic() + _PATIENCE_S
        self._receiver.settimeout(0.5)
        while count:
            assert time.monotonic() < limit, f"{count} datagrams are missing"
            self.send(address)
            try:
                count -= self._receiver.recv(65535) == _SPOKEN
            except TimeoutError:
                pass


def unencrypted(packets: list[Packet]) -> list[bytes]:
    """Packets that show what was said, or are VXLAN without ESP."""
    return [
        each.data[:80]
        for each in packets
        if _WORDS in each.data
        or (
            _protocol(each) == socket.IPPROTO_UDP
            and not int.from_bytes(each.data[20:22], "big") & 0x1FFF  # no ports in later fragments
            and int.from_bytes(each.data[36:38], "big") == _VXLAN
        )
    ]


def by_esp(packets: list[Packet]) -> int:
    """How many packets are ESP."""
    return sum(_protocol(each) == socket.IPPROTO_ESP for each in packets)


def _protocol(packet: Packet) -> int:
    return packet.data[23] if packet.data[12:14] == b"\x08\0" else -1
