"""Helpers that send bulk traffic until a router opens additional TAP queues.

They work with every installation method of the node.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.waiting import TIMEOUT_S, until_sync
from weftnet.linux.devices import TAP_QUEUES
from weftnet.linux.netns import Netns

_STREAMS: Final = 16
_BURST: Final = bytes(range(251)) * 1024


def count_diverted(router: int) -> int:
    """Return the number of frames that the router with this PID has read from its TAP queues."""
    for line in Path(f"/proc/{router}/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == TAP_QUEUES:
            return int(counts.split()[9])
    return 0


def load_tap_queues(
    router: int, client: str, server: str, address: str, timeout_s: float = TIMEOUT_S
) -> None:
    """Send by TCP between two network namespaces, until it arrives intact through the TAP queues.

    The client's router must be allowed more than two workers. It is paused before each burst,
    which gives it a backlog on any machine.
    """
    with ExitStack() as held:

        def socket_in(path: str) -> socket.socket:
            with Netns.open(path) as netns:
                made = held.enter_context(netns.run(socket.socket))
            made.settimeout(timeout_s)
            return made

        def connect() -> tuple[socket.socket, socket.socket]:
            sender = socket_in(client)
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")  # not paced
            sender.connect((address, listener.getsockname()[1]))
            receiver = held.enter_context(listener.accept()[0])
            receiver.settimeout(timeout_s)
            return sender, receiver

        def is_diverted() -> bool:
            before = count_diverted(router)
            os.kill(router, signal.SIGSTOP)
            try:
                lengths = [sender.send(_BURST) for sender, _ in streams]
            finally:
                os.kill(router, signal.SIGCONT)
            for (_, receiver), length in zip(streams, lengths, strict=True):
                with receiver.makefile("rb") as stream:
                    assert stream.read(length) == _BURST[:length]
            return count_diverted(router) >= before + _STREAMS

        listener = socket_in(server)
        listener.listen()
        streams = [connect() for _ in range(_STREAMS)]
        until_sync(is_diverted, "the workers read the TAP queues", timeout_s=timeout_s)
