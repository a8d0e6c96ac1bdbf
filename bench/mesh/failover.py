"""A benchmark of the outage that one host's failure or upgrade causes others."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import permutations
from typing import Final

import anyio

from bench.figures import Figures, at_most
from tests.lab.numbered import BROADCAST, NumberedTraffic
from weftnet.base.errors import WeftError
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

_NODES: Final = 8
THIN: Final = ("--full-mesh-limit=4", "--flood-limit=4")
_TIMEOUT_S: Final = 120.0
#: A mesh counts as stable when its routes have not changed for this long.
_STABLE_S: Final = 6.0
#: The traffic goes on for this long after the recovery, so that a second outage counts too.
_AFTER_S: Final = 4.0
_CUT_UDP: Final = """table bridge udp_cut {
    chain forward {
        type filter hook forward priority 0
        iifname { %s } oifname { %s } meta l4proto udp drop
    }
}"""


async def run(rounds: int = 3) -> Figures:
    """Measure each fault ``rounds`` times.

    Raises:
        WeftError: the lab does not work, or the traffic does not recover.
    """
    figures = Figures()
    worse = [max(await _fail_relay(_unplug), await _fail_relay(_freeze)) for _ in range(rounds)]
    text = "a relay dies or hangs, until floods and first contacts work between the others"
    figures.median("relay_failover_ms", worse, text, at_most(3000), "0 ms")
    blocked = [await _cut_udp() for _ in range(rounds)]
    text = "UDP is blocked between two hosts, until their frames are relayed"
    figures.median("udp_failover_ms", blocked, text, at_most(3000), "0 ms")
    await _upgrade_relay(figures, rounds)
    return figures


def _unplug(lab: Lab, host: Host) -> None:
    lab.switch.ip(f"link set {host.port} nomaster")


def _freeze(_lab: Lab, host: Host) -> None:
    host.kill_router(signal.SIGSTOP)
    host.kill_control(signal.SIGSTOP)


async def _fail_relay(fault: Callable[[Lab, Host], None]) -> float:
    async with Lab(_NODES) as lab:
        await lab.start_weft(*THIN, connect_timeout_s=None)
        relay = await busiest_relay(lab, among=lab.hosts)
        others = [each for each in lab.containers if each.host is not relay]
        for each in others:
            # By default the kernel repeats an ARP request after a second, and queues datagrams
            # meanwhile. The first would round the result up, and the second would hide the outage.
            neighbours = f"net/ipv4/neigh/{each.interface}"
            each.sysctl({f"{neighbours}/retrans_time_ms": 100, f"{neighbours}/unres_qlen_bytes": 0})
        fault(lab, relay)
        return await _outage_ms(others)


async def _cut_udp() -> float:
    async with Lab(3) as lab:
        await lab.start_weft()
        await lab.converged(overlay="fastdp")
        ports = ", ".join(host.port for host in lab.hosts[1:])
        await lab.switch.run("nft", _CUT_UDP % (ports, ports))
        return await _outage_ms(lab.containers[1:])


async def _outage_ms(containers: Sequence[Container]) -> float:
    """Return the time from now until broadcast and unicast between all containers lose nothing."""
    begun = time.monotonic()
    destinations = [BROADCAST, *(each.ipv4 for each in containers)]
    with NumberedTraffic(containers, destinations, per_s=25) as traffic:
        while not traffic.is_arriving(since=begun):
            if time.monotonic() > begun + _TIMEOUT_S:
                raise WeftError(f"the traffic has not recovered {_TIMEOUT_S:g} s after a fault")
            await anyio.sleep(0.1)
        await anyio.sleep(_AFTER_S)
    return 1000 * max(max(each.last_loss_at - begun, each.gap_s) for each in traffic.flows())


async def _upgrade_relay(figures: Figures, rounds: int) -> None:
    """Measure the longest gap of each round, and count the lost and doubled datagrams of all."""
    gaps_ms, lost, doubled = [], 0, 0
    async with Lab(_NODES) as lab:
        await lab.start_weft(*THIN, connect_timeout_s=None)
        for _ in range(rounds):
            relay = await busiest_relay(lab, among=lab.hosts)
            others = [each for each in lab.containers if each.host is not relay]
            standby = await relay.stand_by(*THIN, peers=lab.targets(relay))
            with NumberedTraffic(others, [BROADCAST]) as traffic:
                await relay.hand_over(standby)
                await anyio.sleep(_AFTER_S)
            flows = traffic.flows()
            gaps_ms.append(1000 * max(each.gap_s for each in flows))
            lost += sum(each.lost for each in flows)
            doubled += sum(each.doubled for each in flows)
    text = "longest gap in the broadcasts of others while their relay is upgraded"
    figures.median("relay_upgrade_gap_ms", gaps_ms, text, at_most(100), "0 ms")
    figures.put("relay_upgrade_lost", lost)
    figures.put("relay_upgrade_doubled", doubled)


async def busiest_relay(lab: Lab, among: Sequence[Host]) -> Host:
    """Wait until the mesh is thin and stable; return the host that relays for most pairs.

    Raises:
        WeftError: the mesh does not become thin and stable.
    """
    before = None
    with anyio.move_on_after(_TIMEOUT_S):
        while True:
            paths = [await one.path_to(other) for one, other in permutations(lab.hosts, 2)]
            routes = [(each.get("Route", "unreachable"), each.get("Via")) for each in paths]
            relays = Counter(via for route, via in routes if route == "idle")
            if routes == before and relays and "unreachable" not in dict(routes):
                return max(among, key=lambda host: relays[host.peer_name])
            before = routes
            await anyio.sleep(_STABLE_S)
    raise WeftError(f"the mesh has not become thin and stable within {_TIMEOUT_S:g} s")
