"""A benchmark of host keys: TCP throughput compared with a password, and the time to revoke."""

from __future__ import annotations

import signal
import time
from typing import Final

import anyio

from bench.figures import Figures, Rounds, at_least, at_most
from bench.mesh import failover
from bench.system import load
from bench.system.load import LoadError, Pair
from bench.system.run import Settings
from tests.lab.numbered import BROADCAST, NumberedTraffic
from weftnet.lab import preflight
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

_PASSWORD: Final = "a benchmark's password"
_NODES: Final = 10
_REVOCATIONS: Final = 3
_DATAGRAMS_PER_S: Final = 25
#: The traffic runs this long before the revocation, so that direct paths exist.
_BEFORE_S: Final = 8.0
#: Longer than a router retains a lost neighbour, so that a path that outlives the record shows.
_AFTER_S: Final = 12.0


async def _start_pair(lab: Lab, first: Host, second: Host, *, keys: bool) -> Pair:
    password = None if keys else _PASSWORD
    await first.start_weft(peers=[], password=password)
    joining = ["--join", await first.invite()] if keys else [first.address]
    await second.start_weft(*joining, peers=[], password=password)
    await second.wait_established(1)
    (connection,) = await second.connections()
    if not connection["Encrypted"] or bool(connection["HostKey"]) != keys:
        raise LoadError(f"the connection of {second.name} is not as intended: {connection}")
    ends = [lab.new_guest(host, f"c{host.index}") for host in (first, second)]
    for each in ends:
        await each.attach()
    return Pair("keys" if keys else "password", *ends)


async def _measure_tcp(settings: Settings) -> Rounds:
    """Return the goodput in Gbit/s of each round, by variant.

    Raises:
        WeftError: something in the lab does not work.
    """
    rounds: Rounds = {}
    async with Lab(4, containers=0) as lab:
        pairs = [
            await _start_pair(lab, lab.hosts[0], lab.hosts[1], keys=True),
            await _start_pair(lab, lab.hosts[2], lab.hosts[3], keys=False),
        ]
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=2 * settings.tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(rounds, gbps)
    return rounds


async def _measure_revocation() -> float:
    """Return the time in ms from the start of ``weft revoke`` to the host's last arriving frame.

    Raises:
        WeftError: the lab does not work, or a member has not confirmed the revocation.
    """
    async with Lab(_NODES) as lab:
        await lab.start_weft(*failover.THIN, keys=True, connect_timeout_s=None)
        admin, *members = lab.hosts
        revoked = await failover.busiest_relay(lab, among=members)
        destinations = [BROADCAST, *(each.ipv4 for each in lab.containers)]
        with NumberedTraffic(lab.containers, destinations, _DATAGRAMS_PER_S) as traffic:
            await anyio.sleep(_BEFORE_S)
            if not traffic.is_arriving(since=time.monotonic() - 1):
                raise LoadError("some containers do not reach each other before the revocation")
            # its router goes on sending, like that of a host that ignores the record
            revoked.kill_control(signal.SIGSTOP)
            begun = time.monotonic()
            await admin.ask_weft("revoke", revoked.peer_name)
            await anyio.sleep(_AFTER_S)
        revoked.kill_control(signal.SIGCONT)
        flows = [each for each in traffic.flows() if each.sender == revoked.containers[0].name]
        return 1000 * (max(each.last_arrival_at for each in flows) - begun)


async def run(settings: Settings | None = None, revocations: int = _REVOCATIONS) -> Figures:
    """Measure both, by default with the settings of the environment.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: something in the lab does not work.
    """
    preflight.check((*preflight.ALWAYS, "iperf3", "nft"))
    figures, tcp = Figures(), await _measure_tcp(settings or Settings.from_environment())
    text = "TCP, 1 stream, with host keys ÷ with a password"
    figures.ratio("keys_tcp1_over_password", tcp["keys"], tcp["password"], text, at_least(0.95))
    times = [await _measure_revocation() for _ in range(revocations)]
    text = f"from weft revoke until no frame of that host arrives, {_NODES} nodes in a thin mesh"
    figures.median("revoke_ms", times, text, at_most(3000), "0 ms")
    return figures
