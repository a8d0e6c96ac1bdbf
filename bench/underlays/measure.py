"""Measurements of TCP and of UDP bursts between containers, on each underlay of the running kernel.

TCP between the hosts themselves is measured for comparison. The nodes have default options, and
start after the underlay is set up. ``python -m bench.underlays.measure DIRECTORY`` runs the
measurements inside a machine with Debian's kernel, which also supports IPsec.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final

import anyio
import msgspec

from bench.system import load
from bench.system.run import Settings
from tests.kernel import underlays
from tests.kernel.traffic import Datagrams
from tests.kernel.uml import Results
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

UNDERLAYS: Final[dict[str, Callable[[Host, Host], AbstractAsyncContextManager[object]]]] = {
    "plain": lambda *_: nullcontext(),
    "txoff": underlays.no_checksum_offload,
    "vpn": underlays.vpn,
    "ipsec": underlays.ipsec,
}
#: The name of the result that the machine outside waits for.
RESULT: Final = "underlays"
_START_TIMEOUT_S: Final = 300.0
#: Time for the nodes to measure the path, and to choose the overlay.
_SETTLE_S: Final = 3.0
_BURST_DATAGRAMS: Final = 10_000
_GROUPS: Final = (8, 32, 64)


class KernelResult(msgspec.Struct):
    """The measurements on one kernel.

    ``weft_gbps`` and ``host_gbps`` are by underlay and round. ``bursts_arrived`` has the share of
    datagrams for each size of a group, ``steady_lost`` that of 50 Mbit/s by path and round.
    """

    kernel: str
    weft_gbps: dict[str, list[float]] = {}
    host_gbps: dict[str, list[float]] = {}
    overlays: dict[str, str] = {}
    bursts_arrived: list[float] = []
    steady_lost: dict[str, list[float]] = {}


async def measure(names: Iterable[str]) -> KernelResult:
    """Measure on each of the named underlays.

    Raises:
        WeftError: something in the lab does not work.
    """
    result, rounds = KernelResult(platform.release()), Settings.from_environment().rounds
    for name in names:
        async with Lab(2) as lab, UNDERLAYS[name](*lab.hosts):
            async with anyio.create_task_group() as tasks:
                for host in lab.hosts:
                    tasks.start_soon(_start, host, lab.targets(host))
            await lab.wait_connected(_START_TIMEOUT_S)
            await anyio.sleep(_SETTLE_S)
            pairs = [
                load.Pair("weft", *lab.containers),
                load.Pair("host", *map(load.as_end, lab.hosts)),
            ]
            rates = {"weft": result.weft_gbps, "host": result.host_gbps}
            for number in range(rounds):
                for pair in reversed(pairs) if number % 2 else pairs:
                    gbps = await load.tcp_gbps(pair, streams=1, seconds=1)
                    rates[pair.variant].setdefault(name, []).append(gbps)
            result.overlays[name] = (await lab.hosts[0].connections())[0]["Overlay"]
            if name == "plain":
                await _udp(result, pairs, rounds)
    return result


async def _start(host: Host, peers: list[str]) -> None:
    await host.start_weft(peers=peers, ready_timeout_s=_START_TIMEOUT_S)


async def _udp(result: KernelResult, pairs: list[load.Pair], rounds: int) -> None:
    for size in _GROUPS:
        datagrams = Datagrams(pairs[0].client, pairs[0].server, 1000)
        while datagrams.sent < _BURST_DATAGRAMS:
            datagrams.send(size)
        result.bursts_arrived.append(1 - datagrams.lost() / datagrams.sent)
    for pair in pairs * rounds:
        steady = await pair.client.iperf(pair.server, udp=True, bitrate="50M", length=1200)
        result.steady_lost.setdefault(pair.variant, []).append(steady.lost_fraction)


if __name__ == "__main__":
    results = Results(sys.argv[1])
    results.put(RESULT, msgspec.json.encode(anyio.run(measure, UNDERLAYS)).decode())
