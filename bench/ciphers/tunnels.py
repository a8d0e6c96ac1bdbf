"""A benchmark of encryption: Weftnet with each cipher and with none, compared with other tunnels.

The other tunnels are wireguard-go, Nebula and the minimal tunnel of :mod:`bench.ciphers.limit`.

Each variant has its own two hosts in one lab, and only one variant has traffic at a time. All have
the same container MTU. Every round measures each variant once, in an order that rotates.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import anyio
import msgspec

from bench.ciphers import limit
from bench.rivals import offloads, programs
from bench.rivals.overlays import RIVALS, Rival
from bench.system import load
from bench.system.load import LoadedRtt, LoadError, Pair
from bench.system.paths import CONTAINER_MTU
from bench.system.redis import Redis
from bench.system.run import Settings
from weftnet.lab import preflight
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

#: Weftnet's variants, and the cipher that each offers; None: without a password.
VARIANTS = {"plain": None, "secretbox": "secretbox", "gcm": "aes-256-gcm"}
_PASSWORD = "a benchmark's password"


class RivalFacts(msgspec.Struct, frozen=True):
    """The version of a rival's module, the Go that built it, and the offloads that it used."""

    version: str
    go: str
    offloads: offloads.Offloads


class CipherResult(msgspec.Struct):
    """The results by variant and round. ``ciphers`` are those that the nodes report."""

    tcp1_gbps: dict[str, list[float]]
    udp64_pps: dict[str, list[float]]
    rr_per_s: dict[str, list[float]]
    crr_per_s: dict[str, list[float]]
    redis_per_s: dict[str, list[float]]
    ciphers: dict[str, str]
    rivals: dict[str, RivalFacts]
    under_load: LoadedRtt


async def _start_weft(
    variant: str, cipher: str | None, hosts: Sequence[Host], result: CipherResult
) -> Pair:
    first, second = hosts
    for host, peers in ((first, []), (second, [first.address])):
        await host.start_weft(
            "--no-fastdp",  # compare frames that the router alone forwards
            mtu=CONTAINER_MTU,
            peers=peers,
            password=_PASSWORD if cipher else None,
            cipher=cipher,
        )
    await second.wait_established(1)
    (connection,) = await second.connections()
    result.ciphers[variant] = connection["Cipher"]
    if result.ciphers[variant] != (cipher or "none"):
        raise LoadError(f"{variant}: {result.ciphers[variant]} was agreed instead")
    return Pair(variant, first.containers[0], second.containers[0])


async def _describe(rival: Rival, pair: Pair) -> RivalFacts:
    """Return the facts of a running rival, unless it leaves out an offload that it has."""
    seen = await offloads.observe(pair)
    if rival.has_offloads and seen.unused():
        raise LoadError(
            f"{rival.variant} runs without {', '.join(seen.unused())}, so a comparison would be"
            " unfair; does this kernel lack them?"
        )
    return RivalFacts(programs.version(rival.variant), programs.go_version(), seen)


async def measure(build_dir: Path, settings: Settings, rivals: Sequence[Rival]) -> CipherResult:
    """Build the lab, measure Weftnet's variants, the limit and ``rivals``, and remove the lab.

    Raises:
        WeftError: something in the lab does not work, or a cipher is not available here.
    """
    udp_tool, rr_tool = (load.build_tool(name, build_dir) for name in ("udp_blast", "tcp_rr"))
    redis = Redis(build_dir)
    result = CipherResult({}, {}, {}, {}, {}, {}, {}, LoadedRtt())
    async with Lab(nodes=2 * (len(VARIANTS) + 1 + len(rivals))) as lab:
        ends = zip(lab.hosts[::2], lab.hosts[1::2], strict=True)
        pairs = [
            await _start_weft(name, cipher, next(ends), result) for name, cipher in VARIANTS.items()
        ]
        pairs.append(await limit.connect(lab, next(ends), build_dir, limit.router_backend()))
        for rival in rivals:
            pairs.append(await rival.connect(lab, next(ends), CONTAINER_MTU))
            result.rivals[rival.variant] = await _describe(rival, pairs[-1])
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            print(f"  ciphers, round {number + 1} of {settings.rounds}", flush=True)
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=settings.tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(result.tcp1_gbps, gbps)
            requests = await load.requests_in_turns(turn, rr_tool, turns=settings.request_turns)
            load.add_round(result.rr_per_s, requests["rr"])
            load.add_round(result.crr_per_s, requests["crr"])
            rates = await redis.requests_per_s(turn, requests=settings.redis_requests)
            load.add_round(result.redis_per_s, rates)
            for pair in turn:
                rate = await load.udp_pps(
                    pair, udp_tool, payload=load.UDP_PAYLOAD_BYTES, seconds=settings.udp_s
                )
                load.add_round(result.udp64_pps, {pair.variant: rate.received_pps})
            await load.rtt_under_load(turn, count=settings.pings, into=result.under_load)
    return result


def run(build_dir: Path) -> CipherResult:
    """Build the rivals, and measure all variants.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: a rival cannot be built, or as :func:`measure`.
    """
    settings = Settings.from_environment()
    preflight.check((*preflight.ALWAYS, "iperf3", "nft", "tc"))
    programs.build()
    return anyio.run(measure, build_dir, settings, RIVALS)


if __name__ == "__main__":
    print(msgspec.json.encode(run(Path("build/bench"))).decode())
