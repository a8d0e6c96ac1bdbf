"""The demo of IPAM: initialising the ring by consensus, and reclaiming a dead node's addresses."""

from __future__ import annotations

import time

import anyio
import msgspec

from weftnet.base.errors import WeftError
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

_PRIME_TIMEOUT_S = 60
_GONE_TIMEOUT_S = 30.0


class Share(msgspec.Struct, frozen=True):
    """One node's share of the range. ``in_use`` is None if the node does not run."""

    node: str
    ips: int
    percent: float
    in_use: int | None


class Addresses(msgspec.Struct, frozen=True):
    """The results of the IPAM demo. ``division_s`` is the time taken to initialise the ring.

    ``before`` has the nodes' shares of the range with all containers attached. The node ``lost`` is
    then killed, and the node ``heir`` takes over its addresses. ``after`` has the resulting shares.
    """

    range: str
    division_s: float
    before: tuple[Share, ...]
    lost: str
    heir: str
    taken_over: int
    after: tuple[Share, ...]


async def seed_ring(lab: Lab) -> float:
    """Initialise the ring on all nodes at once; return the seconds that they took.

    Raises:
        CommandError: the nodes do not agree.
    """
    start = anyio.current_time()
    timeout = ["--timeout", str(_PRIME_TIMEOUT_S)]
    failures: list[WeftError] = []

    async def prime(host: Host) -> None:
        try:
            await host.weft_command("prime", *timeout, "--http-addr", host.http_socket)
        except WeftError as err:
            failures.append(err)

    async with anyio.create_task_group() as group:
        for host in lab.hosts:
            group.start_soon(prime, host)
    if failures:
        raise failures[0]
    return anyio.current_time() - start


async def kill_and_reclaim(lab: Lab, division_s: float) -> Addresses:
    """Kill the last node and let the first one take over its addresses.

    Raises:
        WeftError: the other nodes do not notice, or the take-over fails.
    """
    heir, victim = lab.hosts[0], lab.hosts[-1]
    before = await _shares(lab.hosts)
    await victim.kill_weft()
    await _until_unreachable(heir, victim.name)
    output = await heir.weft_command("rmpeer", victim.name, "--http-addr", heir.http_socket)
    status = await heir.addresses()
    after = await _shares(lab.hosts[:-1])
    return Addresses(
        range=status.get("Range6") or status["Range"],
        division_s=round(division_s, 2),
        before=before,
        lost=victim.name,
        heir=heir.name,
        taken_over=int(output.split()[0]),
        after=after,
    )


async def _shares(hosts: list[Host]) -> tuple[Share, ...]:
    """Return the shares as the first host sees them, with the number of addresses in use."""
    status = await hosts[0].addresses()
    active = {host.name: (await host.addresses())["ActiveIPs"] for host in hosts}
    total = status["RangeNumIPs"]
    return tuple(
        Share(
            node=each["NickName"],
            ips=each["NumIPs"],
            percent=round(100 * each["NumIPs"] / total, 1),
            in_use=active.get(each["NickName"]),
        )
        for each in sorted(status["Peers"], key=lambda each: str(each["NickName"]))
    )


async def _until_unreachable(host: Host, nickname: str) -> None:
    limit = time.monotonic() + _GONE_TIMEOUT_S
    while True:
        peers = (await host.addresses())["Peers"]
        if not any(each["NickName"] == nickname and each["Reachable"] for each in peers):
            return
        if time.monotonic() > limit:
            raise WeftError(f"{host.name} still reaches {nickname}, which was killed")
        await anyio.sleep(0.2)
