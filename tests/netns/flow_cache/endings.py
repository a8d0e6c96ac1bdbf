"""Checks of the conntrack entry that a TCP connection leaves, for each way it can end or stall.

All cases run in parallel, each on its own connection. Each case runs twice: while its connection is
cached, and after a pause.
"""

from __future__ import annotations

import ctypes
import itertools
import re
import socket
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Final

from tests.netns.flow_cache.flows import Flow, Plan, abort
from tests.netns.flow_cache.network import HOSTS, FlowLab
from tests.waiting import until_sync
from weftnet.base.ip import pack

_SO_ATTACH_FILTER, _SO_DETACH_FILTER, _SO_SNDBUFFORCE, _TCP_REPAIR = 26, 27, 32, 19
_DROP_ALL: Final = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
#: The kernel's default timeouts, by which an entry's remaining time is rounded up.
_TIMEOUTS_S: Final = (10, 120, 300, 432_000)
#: The router takes up to two seconds to call a flow idle, and corrects its entry in a third.
_PAUSE_S, _CORRECTED_S = 2.2, 3.0
_TICKS: Final = 20
_ENTRY: Final = re.compile(r"(?m)^\S+ +\d+ tcp +6 (\d+) (\w+) \S+ \S+ sport=(\d+) ")
_CLOSED, _STALLED, _IDLE = "closed", "ESTABLISHED 300", "ESTABLISHED 432000"
_ports = itertools.cycle(range(30_000, 32_000))


def _close_both(flow: Flow) -> None:
    for end in flow.ends:
        end.close()


def _close_unread(flow: Flow) -> None:
    flow.ends[0].send(b"unread")
    flow.ends[1].setblocking(True)
    flow.ends[1].recv(1)
    flow.ends[1].close()


def _write_to_closed(flow: Flow) -> None:
    flow.ends[1].close()
    flow.ends[0].send(b"late")


def _reboot(flow: Flow) -> None:
    flow.ends[1].setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)  # so it closes without a packet
    _write_to_closed(flow)


def _vanish(flow: Flow) -> None:
    program = struct.pack("HP", 1, ctypes.addressof(_DROP_ALL))
    flow.ends[1].setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
    flow.ends[0].send(b"lost")


def _stop_reading(flow: Flow) -> None:
    flow.ends[0].setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 1 << 20)
    with suppress(BlockingIOError):
        while True:
            flow.ends[0].send(bytes(100_000))


def _forge_reset(flow: Flow) -> None:
    """Send an RST whose sequence number is far ahead, as a blind attacker would."""
    end = flow.ends[0]
    (source, source_port), (target, port) = end.getsockname()[:2], end.getpeername()[:2]
    end.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)
    end.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR + 1, 2)  # select the send queue
    sequence = (end.getsockopt(socket.IPPROTO_TCP, _TCP_REPAIR + 2) + 2**30) % 2**32
    end.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, -1)  # without a window probe
    header = struct.pack("!HHIIBBH", source_port, port, sequence, 0, 0x50, 4, 0)
    words = pack(source) + pack(target) + struct.pack("!HH", socket.IPPROTO_TCP, 20) + header
    checksum = 0xFFFF - int.from_bytes(words, "big") % 0xFFFF
    with flow.pods[0].call(lambda: socket.socket(end.family, socket.SOCK_RAW, 6)) as raw:
        raw.sendto(header + struct.pack("!HH", checksum, 0), (target, 0))


_ENDINGS: Final[dict[str, tuple[Callable[[Flow], object], str]]] = {
    "both close": (_close_both, "TIME_WAIT 120"),
    "one shuts down": (lambda flow: flow.ends[0].shutdown(socket.SHUT_WR), "CLOSE_WAIT 120"),
    "the client aborts": (lambda flow: abort(flow.ends[0]), _CLOSED),
    "the server aborts": (lambda flow: abort(flow.ends[1]), _CLOSED),
    "closed with unread data": (_close_unread, _CLOSED),
    "data for a closed socket": (_write_to_closed, _CLOSED),
    "the server has rebooted": (_reboot, _CLOSED),
    "the server vanishes": (_vanish, _STALLED),
    "the server stops reading": (_stop_reading, _STALLED),
    "aborted and opened again": (lambda flow: flow.open(flow.client_port), _IDLE),
    "a forged RST": (_forge_reset, _IDLE),
    "idle": (lambda flow: flow.ends[0].send(b"last"), _IDLE),
}


def _read_table(network: FlowLab, host: str) -> dict[int, str]:
    """Return state and timeout of each entry, by the client's port, but those about to go."""
    found = _ENTRY.findall(network.nodes[host].read("/proc/net/nf_conntrack"))
    table = {
        int(port): f"{state} {min(each for each in _TIMEOUTS_S if each >= int(left))}"
        for left, state, port in found
    }
    return {port: entry for port, entry in table.items() if entry != "CLOSE 10"}


def _exchange(network: FlowLab, flow: Flow, ticks: int) -> None:
    for tick in range(ticks):
        flow.exchange(0, tick)
    network.wait_for_backlog()
    for direction in (0, 1):
        flow.count_received(0, direction)


def _is_cached(network: FlowLab, flow: Flow) -> bool:
    network.count_uncached()
    _exchange(network, flow, _TICKS)
    counts = network.count_uncached()
    return all(counts[host, flow.plan.number] < _TICKS for host in network.hosts)


def check_endings(networks: Sequence[FlowLab], plans: Sequence[Plan], patience_s: float) -> None:
    """Check conntrack on each host after each ending. The first network has the cache."""
    ended: list[tuple[FlowLab, Flow, str, bool]] = []

    def find_wrong(expected: dict[str, str]) -> list[str]:
        tables = {(each, host): _read_table(each, host) for each in networks for host in each.hosts}
        return [
            f"{flow.plan}, {name}, {pauses=}, cache: {network is networks[0]}; {host} {found}"
            for network, flow, name, pauses in ended
            for host in {HOSTS[flow.plan.client], HOSTS[flow.plan.server]}
            if name in expected
            and (found := tables[network, host].get(flow.client_port, _CLOSED)) != expected[name]
        ]

    def wait_for(expected: dict[str, str]) -> None:
        limit = time.monotonic() + patience_s
        while wrong := find_wrong(expected):
            assert time.monotonic() < limit, "\n".join(wrong)
            time.sleep(0.2)

    with ExitStack() as stack:
        for pauses, network, plan, name in itertools.product(
            (True, False), networks, plans, _ENDINGS
        ):
            pods = network.pods[plan.client], network.pods[plan.server]
            flow = stack.enter_context(closing(Flow(plan, *pods)))
            flow.open(next(_ports))
            assert flow.ends, plan
            _exchange(network, flow, 2 * _TICKS)
            if network is networks[0]:
                until_sync(lambda flow=flow: _is_cached(networks[0], flow), f"{plan} is cached")
            ended.append((network, flow, name, pauses))
            if pauses:
                idle_at = time.monotonic() + _PAUSE_S
            else:
                _ENDINGS[name][0](flow)
        time.sleep(max(idle_at - time.monotonic(), 0))
        for _, flow, name, pauses in ended:
            if pauses:
                _ENDINGS[name][0](flow)
        time.sleep(_CORRECTED_S)  # a correction could also spoil an entry that is right
        wait_for({name: entry for name, (_, entry) in _ENDINGS.items()})

        # a connection that recovers must not expire with the timeout of a stalled one
        for _, flow, name, _ in ended:
            if name == "the server vanishes":
                flow.ends[1].setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        wait_for({"the server vanishes": _IDLE})
