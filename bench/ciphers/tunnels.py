"""A benchmark of encryption: Weftnet with each cipher and with none, compared with other tunnels.

The other tunnels are wireguard-go, Nebula and the minimal tunnel of :mod:`bench.ciphers.limit`.

Each variant has its own two hosts in one lab, and only one variant has traffic at a time. All have
the same container MTU. Every round measures each variant once, in an order that rotates.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import anyio

from bench.ciphers import limit
from bench.environment import BUILD
from bench.figures import Chart, Figures, Rounds, Series, Table, at_least, at_most
from bench.rivals import offloads, programs
from bench.rivals.overlays import RIVALS, Rival
from bench.system import load, tables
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
_LABELS = {
    "plain": "Weftnet, workers, unencrypted",
    "gcm": "Weftnet, AES-256-GCM",
    "secretbox": "Weftnet, secretbox",
    limit.VARIANT: "minimal tunnel (the limit)",
}
_RIVAL_NAMES = {"wireguard_go": "wireguard-go", "nebula": "Nebula"}


async def _start_weft(variant: str, cipher: str | None, hosts: Sequence[Host]) -> Pair:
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
    if connection["Cipher"] != (cipher or "none"):
        raise LoadError(f"{variant}: {connection['Cipher']} was agreed instead")
    return Pair(variant, first.containers[0], second.containers[0])


async def _describe(figures: Figures, rival: Rival, pair: Pair) -> str:
    """Record the version and the offloads of a running rival; return the label for its figures.

    Raises:
        LoadError: the rival leaves out an offload that it has.
    """
    seen = await offloads.observe(pair)
    if rival.has_offloads and seen.unused():
        raise LoadError(
            f"{rival.variant} runs without {', '.join(seen.unused())}, so a comparison would be"
            " unfair; does this kernel lack them?"
        )
    name, version = _RIVAL_NAMES[rival.variant], programs.version(rival.variant)
    figures.facts[f"{rival.variant}_version"] = version
    figures.facts[f"{rival.variant}_offloads"] = "off" if seen.unused() else "on"
    lengths = ", ".join(
        f"{offload} {'off' if offload in seen.unused() else 'on'} ({length:,.0f})"
        for offload, length in seen.by_name().items()
    )
    figures.tables["rivals"].rows.append([name, f"`{version}`", programs.go_version(), lengths])
    return f"{name} without offloads" if seen.unused() else name


async def measure(build_dir: Path, settings: Settings, rivals: Sequence[Rival]) -> Figures:
    """Build the lab, measure Weftnet's variants, the limit and ``rivals``, and remove the lab.

    Raises:
        WeftError: something in the lab does not work, or a cipher is not available here.
    """
    udp_tool, rr_tool = (load.build_tool(name, build_dir) for name in ("udp_blast", "tcp_rr"))
    redis = Redis(build_dir)
    figures, found, under_load = Figures(), defaultdict[str, Rounds](dict), LoadedRtt()
    figures.tables["rivals"] = Table(
        ["Program", "Go module", "Built with", "Offloads seen (mean bytes per packet)"],
        lead=f"Encrypted traffic: {settings.rounds} rounds.",
    )
    rival_labels = {}
    async with Lab(nodes=2 * (len(VARIANTS) + 1 + len(rivals))) as lab:
        ends = zip(lab.hosts[::2], lab.hosts[1::2], strict=True)
        pairs = [await _start_weft(name, cipher, next(ends)) for name, cipher in VARIANTS.items()]
        pairs.append(await limit.connect(lab, next(ends), build_dir, limit.router_backend()))
        for rival in rivals:
            pairs.append(await rival.connect(lab, next(ends), CONTAINER_MTU))
            rival_labels[rival.variant] = await _describe(figures, rival, pairs[-1])
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            print(f"  ciphers, round {number + 1} of {settings.rounds}", flush=True)
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=settings.tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(found["tcp1_gbps"], gbps)
            requests = await load.requests_in_turns(turn, rr_tool, turns=settings.request_turns)
            load.add_round(found["rr_per_s"], requests["rr"])
            load.add_round(found["crr_per_s"], requests["crr"])
            rates = await redis.requests_per_s(turn, requests=settings.redis_requests)
            load.add_round(found["redis_per_s"], rates)
            for pair in turn:
                rate = await load.udp_pps(
                    pair, udp_tool, payload=load.UDP_PAYLOAD_BYTES, seconds=settings.udp_s
                )
                load.add_round(found["udp64_pps"], {pair.variant: rate.received_pps})
            await load.rtt_under_load(turn, count=settings.pings, into=under_load)
    found["rtt_us"], found["loaded_rtt_us"] = under_load.idle_us, under_load.loaded_us
    _state_ciphers(figures, found)
    for variant, label in rival_labels.items():
        _state_rival(figures, found, variant, label)
    labels = _LABELS | rival_labels
    series = [
        Series(tables.TCP1, found["tcp1_gbps"], 1),
        Series(tables.RR, found["rr_per_s"]),
        Series(tables.CRR, found["crr_per_s"]),
        Series(tables.REDIS, found["redis_per_s"]),
        Series(tables.UDP.format(load.UDP_PAYLOAD_BYTES), found["udp64_pps"]),
    ]
    figures.charts["encrypted"] = Chart("Encrypted paths", labels, [*VARIANTS], series)
    encrypting = {variant: label for variant, label in labels.items() if variant != "plain"}
    figures.tables["encrypted-loaded"] = tables.under_load(encrypting, under_load)
    return figures


def _state_ciphers(figures: Figures, found: dict[str, Rounds]) -> None:
    """State all medians, and the ratios to unencrypted traffic, to the limit and to idleness."""
    for name, rounds in found.items():
        # The prefix keeps them apart from the medians of another lab, which are not comparable.
        figures.medians(f"cipher_{{}}_{name}", rounds)
    tcp, udp, cost = found["tcp1_gbps"], found["udp64_pps"], figures.under("cipher-cost")
    for variant, cipher, target in (
        ("secretbox", "secretbox", at_least(0.33, aim=0.55)),
        ("gcm", "AES-256-GCM", at_least(0.75, aim=0.9)),
    ):
        text = f"TCP, 1 stream, {cipher} ÷ unencrypted"
        cost.ratio(f"tcp1_{variant}_over_plain", tcp[variant], tcp["plain"], text, target)
    cost.ratio("udp64_secretbox_over_plain", udp["secretbox"], udp["plain"])
    text = "UDP, 64 bytes, received packets/s, AES-256-GCM ÷ unencrypted"
    cost.ratio("udp64_gcm_over_plain", udp["gcm"], udp["plain"], text, at_least(0.7, aim=0.85))
    text = "TCP, 1 stream, AES-256-GCM ÷ the minimal tunnel"
    sides = tcp["gcm"], tcp[limit.VARIANT]
    figures.under("limit").ratio("gcm_tcp1_over_limit", *sides, text, at_least(0.85))
    figures.under("loaded-ratios").ratio(
        "gcm_loaded_rtt_over_idle",
        found["loaded_rtt_us"]["gcm"],
        found["rtt_us"]["gcm"],
        "round trip next to 16 TCP streams ÷ idle, AES-256-GCM",
        at_most(8, aim=3),
    )


def _state_rival(figures: Figures, found: dict[str, Rounds], rival: str, label: str) -> None:
    """State the ratios of AES-256-GCM to a rival."""
    for name, unit, what, targets in (
        ("tcp1", "gbps", "TCP, 1 stream", {"wireguard_go": at_least(2.3, aim=3)}),
        ("rr", "per_s", "requests/s", {"wireguard_go": at_least(1.9, 3), "nebula": at_least(1.05)}),
        ("redis", "per_s", "Redis, requests/s", {}),
    ):
        rounds, text = found[f"{name}_{unit}"], f"{what}, AES-256-GCM ÷ {label}"
        key = f"gcm_{name}_over_{rival}"
        figures.ratio(key, rounds["gcm"], rounds[rival], text, targets.get(rival))
    figures.ratio(f"gcm_crr_over_{rival}", found["crr_per_s"]["gcm"], found["crr_per_s"][rival])
    figures.under("loaded-ratios").ratio(
        f"gcm_loaded_rtt_over_{rival}",
        found["loaded_rtt_us"]["gcm"],
        found["loaded_rtt_us"][rival],
        f"round trip next to 16 TCP streams, AES-256-GCM ÷ {label}",
        at_most(0.5, aim=0.2) if rival == "wireguard_go" else None,
    )


def run() -> Figures:
    """Build the rivals, and measure all variants.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: a rival cannot be built, or as :func:`measure`.
    """
    settings = Settings.from_environment()
    preflight.check((*preflight.ALWAYS, "iperf3", "nft", "tc"))
    programs.build()
    return anyio.run(measure, BUILD, settings, RIVALS)
