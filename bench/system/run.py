"""The system benchmark: each tier of Weftnet's data path, kernel VXLAN and raw veth in one lab.

Results differ more between runs than between most paths, so only results of the same run are
compared. Every round measures each path once, in an order that rotates, and figures are medians
over rounds. All paths have the same container MTU and share the same cores. On every path, bridged
frames pass through iptables with connection tracking.
"""

from __future__ import annotations

import os
import statistics
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import anyio

from bench import environment
from bench.environment import BUILD
from bench.figures import Chart, Figures, Rounds, Series, Table, at_least, at_most
from bench.system import load, paths, service, tables, uplink, usage
from bench.system.load import LoadedRtt, Pair
from bench.system.paths import CACHE_VARIANTS, CONTAINER_MTU, MESHES, VARIANTS
from bench.system.redis import Redis
from weftnet.base.errors import ConfigError
from weftnet.lab import preflight, references
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

SETTLE_S = 3.0
#: The nodes examine new rules, which should not take CPU from the first turn.
RULES_SETTLE_S = 1.5
LONE_INTERVAL_S = 0.01
LOSS = 0.01
#: Further payloads, next to 64 bytes. The largest fills the container's MTU.
UDP_LARGE_PAYLOADS = (512, CONTAINER_MTU - 28)
UDP_PAYLOADS = (load.UDP_PAYLOAD_BYTES, *UDP_LARGE_PAYLOADS)
_UDP_HEADERS_LEN = 14 + 20 + 8
#: Offloads switched off to imitate a network card that cannot cut VXLAN super-frames itself.
CUT_FEATURES = ("tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation")
_LABELS: Final = {
    "raw": "bridges, no overlay",
    "vxlan": "kernel VXLAN",
    "weft": "Weftnet, fast path",
    "uncached": "Weftnet, no flow cache",
    "sleeve": "Weftnet, workers",
    "pipeline": "Weftnet, anyio pipeline",
}


@dataclass(slots=True, frozen=True)
class Settings:
    """The number and length of the tests. The defaults take about eight minutes."""

    rounds: int = 5
    tcp_s: float = 1.5
    local_tcp_s: float = 0.8
    turn_mb: int = load.TURN_MB
    loss_s: int = 2
    request_turns: int = 5
    #: For the comparisons of only two variants, whose difference may be small.
    close_request_turns: int = 10
    redis_requests: int = 20_000
    udp_s: float = 0.5
    udp_large_s: float = 0.3
    pings: int = 100
    ping_interval_s: float = 0.005
    idle_s: float = 12.0

    @classmethod
    def from_environment(cls) -> Settings:
        """Return the settings, with the number of rounds from ``BENCH_ROUNDS``.

        Raises:
            ConfigError: the value is not a number above 0.
        """
        text = os.environ.get("BENCH_ROUNDS", "")
        if not text:
            return cls()
        if not text.isdigit() or int(text) < 1:
            raise ConfigError(f"BENCH_ROUNDS={text}: give a number of rounds above 0")
        return cls(rounds=int(text))


class SystemBench:
    """One run of the benchmark in a lab, which prints a line for each step."""

    def __init__(self, lab: Lab, build_dir: Path, settings: Settings) -> None:
        self.lab = lab
        self.udp_tool = load.build_tool("udp_blast", build_dir)
        self.rr_tool = load.build_tool("tcp_rr", build_dir)
        self.tcx_tool = load.build_tool("tcx_count", build_dir)
        self.redis = Redis(build_dir)
        self.settings = settings
        self.pairs = paths.between_hosts(lab)
        self.figures = Figures()
        self._next_to_vxlan = self.figures.under("vxlan-ratios")
        self._next_to_uncached = self.figures.under("cache-ratios")
        self._latency = self.figures.under("latency")

    async def run(self) -> Figures:
        """Run all measurements."""
        await self._describe()
        await self._between_hosts()
        await self._hosts()
        await self._local()
        await self._cut()
        await self._lone_frames()
        await self._loss()
        await self._idle()
        await self._service()  # last, since its rules stay
        return self.figures

    async def _between_hosts(self) -> None:
        """Measure every path between two hosts, and what the routers need for that."""
        settings, found, under_load = self.settings, defaultdict[str, Rounds](dict), LoadedRtt()
        for pair in self.pairs.values():
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            print(f"  round {number + 1} of {settings.rounds}", flush=True)
            pairs = self._in_turn(number, VARIANTS)
            for pair in pairs:
                for name, value in (await self._one_path(pair)).items():
                    load.add_round(found[name], {pair.variant: value})
            await self._tcp(pairs, 1, found["tcp1"])
            await self._tcp(pairs, 4, found["tcp4"])
            rates = await load.requests_in_turns(pairs, self.rr_tool, turns=settings.request_turns)
            rates["redis"] = await self.redis.requests_per_s(
                pairs, requests=settings.redis_requests
            )
            for name, by_variant in rates.items():
                load.add_round(found[name], by_variant)
            await load.rtt_under_load(pairs, count=settings.pings, into=under_load)
        self._state_streams(found)
        self._state_udp({size: found[f"udp{size}"] for size in UDP_PAYLOADS})
        self._state_round_trips(found["rtt"], under_load)
        self._state_routers(found["router_cores"]["weft"])
        self.figures.details["udp64_sent_pps"] = found["udp64_sent"]
        series = [
            Series(tables.TCP1, found["tcp1"], 1),
            Series(tables.RR, found["rr"]),
            Series(tables.CRR, found["crr"]),
            Series(tables.REDIS, found["redis"]),
            Series("TCP, 4 streams, Gbit/s", found["tcp4"], 1),
            *(Series(tables.UDP.format(size), found[f"udp{size}"]) for size in UDP_PAYLOADS),
        ]
        self.figures.charts["unencrypted"] = Chart("Unencrypted paths", _LABELS, [*MESHES], series)

    async def _one_path(self, pair: Pair) -> dict[str, float]:
        """Return one round of the measurements in which the paths do not take turns."""
        settings = self.settings
        rtt_us = await load.rtt_us(pair, count=settings.pings, interval_s=settings.ping_interval_s)
        found = {"rtt": rtt_us}
        if pair.variant == "weft":
            before = self._router_cpu_ns()
            gbps = await load.tcp_gbps(pair, streams=1, seconds=1)
            found["router_cores"] = (self._router_cpu_ns() - before) / 1e9 / gbps
        for size in UDP_PAYLOADS:
            seconds = settings.udp_large_s if size in UDP_LARGE_PAYLOADS else settings.udp_s
            rate = await load.udp_pps(pair, self.udp_tool, payload=size, seconds=seconds)
            found[f"udp{size}"], found[f"udp{size}_sent"] = rate.received_pps, rate.sent_pps
        return found

    def _state_streams(self, found: dict[str, Rounds]) -> None:
        for name, unit, text, target in (
            ("tcp1", "gbps", "TCP, 1 stream", at_least(1.1, aim=1.3)),
            ("tcp4", "gbps", "TCP, 4 streams", at_least(1.1, aim=1.3)),
            ("rr", "per_s", "requests/s", at_least(1.25, aim=1.45)),
            ("crr", "per_s", "new connections/s", at_least(0.85, aim=1.0)),
            ("redis", "per_s", "Redis, requests/s", None),
        ):
            self.figures.medians(f"{name}_{{}}_{unit}", found[name])
            sides = found[name]["weft"], found[name]["vxlan"]
            self._next_to_vxlan.ratio(
                f"{name}_over_vxlan", *sides, f"{text} ÷ kernel VXLAN", target
            )
        tcp = found["tcp1"]
        for variant, target in (("sleeve", at_least(0.36, aim=0.5)), ("pipeline", None)):
            text = f"TCP, 1 stream, {' '.join(MESHES[variant])} ÷ kernel VXLAN"
            key = f"{variant}_tcp1_over_vxlan"
            self._next_to_vxlan.ratio(key, tcp[variant], tcp["vxlan"], text, target)
        self.figures.ratio("tcp1_over_raw", tcp["weft"], tcp["raw"])
        for name, text, target in (
            ("tcp1", "TCP, 1 stream", None),
            ("rr", "requests/s", None),
            ("crr", "new connections/s", at_least(0.97)),
        ):
            sides = found[name]["weft"], found[name]["uncached"]
            key = f"{name}_over_uncached"
            self._next_to_uncached.ratio(key, *sides, f"{text} ÷ with --no-flow-cache", target)

    def _state_udp(self, pps: dict[int, Rounds]) -> None:
        for size, rates in pps.items():
            self._next_to_vxlan.ratio(
                f"udp{size}_pps_over_vxlan",
                rates["weft"],
                rates["vxlan"],
                f"UDP, {size:,} bytes, received packets/s ÷ kernel VXLAN",
                None if size in UDP_LARGE_PAYLOADS else at_least(2.3),
            )
        self._next_to_vxlan.lowest(
            "udp_large_over_vxlan",
            [f"udp{size}_pps_over_vxlan" for size in UDP_LARGE_PAYLOADS],
            "UDP, the worse of 512 and 1,382 bytes ÷ kernel VXLAN",
            at_least(1.0),
        )
        self.figures.medians("udp64_{}_pps", pps[load.UDP_PAYLOAD_BYTES])
        frames = {size + _UDP_HEADERS_LEN: rates for size, rates in pps.items()}
        self.figures.curves["Between two containers: UDP, no segmentation offload"] = {
            variant: [
                (size, statistics.median(rates[variant]) * size * 8 / 1e9)
                for size, rates in frames.items()
            ]
            for variant in VARIANTS
        }

    def _state_round_trips(self, rtt_us: Rounds, under_load: LoadedRtt) -> None:
        for key, other, name, target in (
            ("rtt_over_vxlan_us", "vxlan", "kernel VXLAN", at_most(30, aim=10)),
            ("rtt_added_us", "raw", "raw veth", at_most(200, aim=80)),
        ):
            text = f"ping round trip − {name}'s"
            self._latency.difference(key, rtt_us["weft"], rtt_us[other], text, target, "0 µs")
        self.figures.medians("rtt_{}_us", rtt_us)
        self.figures.medians("loaded_rtt_{}_us", under_load.loaded_us)
        self.figures.tables["loaded"] = tables.under_load(_LABELS, under_load)

    def _state_routers(self, cores_per_gbps: list[float]) -> None:
        text = "CPU of both routers while TCP flows, cores per Gbit/s"
        self.figures.median("router_cores_per_gbps", cores_per_gbps, text, at_most(0.01), "0.0000")
        peaks = [
            max(usage.rss_peak_mb(pid) for pid in host.pids("router"))
            for name in MESHES
            for host in paths.hosts(self.lab, name)
        ]
        text = "highest resident memory of a router in the whole run"
        target = at_most(80, aim=50)
        self.figures.put("router_rss_mb", max(peaks), text, target, "0.0 MB", rounds=peaks)

    async def _tcp(self, pairs: list[Pair], streams: int, into: Rounds) -> None:
        found = await load.tcp_in_turns(
            pairs, streams=streams, seconds=self.settings.tcp_s, turn_mb=self.settings.turn_mb
        )
        load.add_round(into, found)

    async def _close_requests(self, pairs: list[Pair]) -> Rounds:
        """Return all rounds of requests per second of variants that may differ little."""
        rounds: Rounds = {}
        for number in range(self.settings.rounds):
            found = await load.requests_in_turns(
                load.rotated(pairs, number),
                self.rr_tool,
                turns=self.settings.close_request_turns,
                modes=["rr"],
            )
            load.add_round(rounds, found["rr"])
        return rounds

    def _add_cache_row(self, label: str, rounds: Rounds) -> None:
        table = self.figures.tables.setdefault(
            "cache", Table([tables.RR, "Flow cache", "`--no-flow-cache`"])
        )
        medians = (statistics.median(rounds[name]) for name in CACHE_VARIANTS)
        table.rows.append([label, *(f"{each:,.0f}" for each in medians)])

    async def _hosts(self) -> None:
        """Measure what the flow cache's programs on the uplinks cost the hosts' own traffic."""
        print("  host to host", flush=True)
        pairs = [
            Pair(name, *map(load.as_end, paths.hosts(self.lab, name))) for name in CACHE_VARIANTS
        ]
        if not await self._only_cached_is_hooked():
            return
        rates = await self._close_requests(pairs)
        if not await self._only_cached_is_hooked():
            return
        self._next_to_uncached.ratio(
            "host_rr_over_unhooked",
            rates["weft"],
            rates["uncached"],
            "the hosts' own requests/s, with the flow cache's programs on the uplink ÷ without",
            at_least(0.95, aim=1.0),
        )
        self.figures.medians("host_rr_{}_per_s", rates)
        self._add_cache_row("From host to host, outside the overlay", rates)

    async def _only_cached_is_hooked(self) -> bool:
        """Return True if uplinks have programs in both directions with the cache, else none."""
        for name in CACHE_VARIANTS:
            for host in paths.hosts(self.lab, name):
                found = await uplink.programs(host, self.tcx_tool)
                if any(bool(count) != (name == "weft") for count in found.values()):
                    print(f"    left out: the uplink of {name} has programs {found}", flush=True)
                    return False
        return True

    async def _local(self) -> None:
        """Measure between two containers of one host."""
        print("  on one host", flush=True)
        settings, pairs = self.settings, paths.on_one_host(self.lab)
        tcp, rr, redis = Series(tables.TCP1, {}, 1), Series(tables.RR, {}), Series(tables.REDIS, {})
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=settings.local_tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(tcp.rounds, gbps)
            found = await load.requests_in_turns(
                turn, self.rr_tool, turns=settings.request_turns, modes=["rr"]
            )
            load.add_round(rr.rounds, found["rr"])
            rates = await self.redis.requests_per_s(turn, requests=settings.redis_requests)
            load.add_round(redis.rounds, rates)
        figures = self.figures.under("local-ratios")
        for name, unit, rounds, what in (
            ("tcp1", "gbps", tcp.rounds, "TCP, 1 stream"),
            ("rr", "per_s", rr.rounds, "requests/s"),
            ("redis", "per_s", redis.rounds, "Redis, requests/s"),
        ):
            text = f"on one host: {what} ÷ a plain bridge"
            figures.ratio(f"local_{name}_over_bridge", rounds["weft"], rounds["bridge"], text)
            figures.medians(f"local_{name}_{{}}_{unit}", rounds)
        labels = {"bridge": "plain bridge"} | {name: _LABELS[name] for name in CACHE_VARIANTS}
        figures.charts["local"] = Chart("On one host", labels, [*MESHES], [tcp, rr, redis])

    async def _service(self) -> None:
        """Measure requests to a ClusterIP Service, with the flow cache and without."""
        print("  to a Service", flush=True)
        pairs = [
            await service.create(self.pairs[name], paths.hosts(self.lab, name))
            for name in CACHE_VARIANTS
        ]
        await anyio.sleep(RULES_SETTLE_S)
        rates = await self._close_requests(pairs)
        self._next_to_uncached.ratio(
            "service_rr_over_uncached",
            rates["weft"],
            rates["uncached"],
            "requests/s to a ClusterIP Service ÷ with --no-flow-cache",
            at_least(1.15, aim=1.5),
        )
        self.figures.medians("service_rr_{}_per_s", rates)
        self._add_cache_row("From a container to a ClusterIP Service", rates)

    async def _lone_frames(self) -> None:
        """Measure round trips through the routers, and through the simplest tunnel program."""
        print("  next to socat", flush=True)
        rtt_us: Rounds = {}
        async with references.socat_pair(self.lab, CONTAINER_MTU) as ends:
            for end in ends:
                paths.pass_iptables(end.host, "socat")
            self.pairs["socat"] = Pair("socat", *ends)
            for number in range(self.settings.rounds):
                pairs = self._in_turn(number, ("socat", "sleeve"))
                found = await load.rtt_in_turns(
                    pairs, count=self.settings.pings, interval_s=LONE_INTERVAL_S
                )
                load.add_round(rtt_us, found)
        text = "ping round trip, --no-fastdp ÷ a TAP tunnel by socat, 100 pings/s"
        target = at_most(1.0, aim=0.7)
        self._latency.ratio("rtt_over_socat", rtt_us["sleeve"], rtt_us["socat"], text, target)
        self.figures.medians("lone_rtt_{}_us", rtt_us)

    async def _loss(self) -> None:
        """Measure TCP while the underlay loses packets."""
        print("  loss", flush=True)
        tcp: Rounds = {}
        self.lab.set_loss(LOSS)
        for number in range(self.settings.rounds):
            for pair in self._in_turn(number, ("raw", "weft", "sleeve")):
                gbps = await load.tcp_gbps(pair, streams=1, seconds=self.settings.loss_s)
                load.add_round(tcp, {pair.variant: gbps})
        self.lab.set_loss(0.0)
        text = "TCP with 1 % underlay loss ÷ raw veth with the same loss"
        target = at_least(0.5, aim=0.9)
        self._latency.ratio("loss1_tcp_over_raw", tcp["weft"], tcp["raw"], text, target)
        self.figures.medians("loss1_tcp1_{}_gbps", tcp)

    async def _cut(self) -> None:
        """Measure TCP while the kernel has to cut the super-frames of VXLAN itself."""
        print("  without tunnel offload", flush=True)
        tcp: Rounds = {}
        await self._set_tunnel_offload("off")
        for number in range(self.settings.rounds):
            await self._tcp(self._in_turn(number, ("vxlan", "weft")), 1, tcp)
        await self._set_tunnel_offload("on")
        text = "TCP, 1 stream ÷ kernel VXLAN, both without the uplinks' tunnel offload"
        sides = tcp["weft"], tcp["vxlan"]
        self._next_to_vxlan.ratio("tcp1_over_vxlan_cut", *sides, text, at_least(0.9))

    async def _set_tunnel_offload(self, value: str) -> None:
        """Switch tunnel offload both with an outer checksum (reference) and without (weft)."""
        for host in (*paths.hosts(self.lab, "vxlan"), *paths.hosts(self.lab, "weft")):
            features = [word for name in CUT_FEATURES for word in (name, value)]
            await host.run("ethtool", "-K", host.uplink, *features)

    def _in_turn(self, number: int, variants: tuple[str, ...]) -> list[Pair]:
        return load.rotated([self.pairs[name] for name in variants], number)

    def _router_cpu_ns(self) -> int:
        """Return the CPU time of the two routers whose frames the kernel forwards."""
        return sum(
            usage.usage(host.pids("router")).cpu_ns for host in paths.hosts(self.lab, "weft")
        )

    async def _idle(self) -> None:
        """Measure the load of two nodes without traffic. The busier node counts."""
        print("  idle", flush=True)
        await anyio.sleep(SETTLE_S)
        nodes = [_processes(host) for host in paths.hosts(self.lab, "weft")]
        before = [{role: usage.usage(pids) for role, pids in node.items()} for node in nodes]
        if not all(one.cpu_ns for node in before for one in node.values()):
            raise load.LoadError("a process of a node is missing, or shows no CPU time")
        start = anyio.current_time()
        await anyio.sleep(self.settings.idle_s)
        elapsed_s = anyio.current_time() - start
        cpu, wakeups = [], []
        for node, earlier in zip(nodes, before, strict=True):
            spent = {role: usage.usage(pids) - earlier[role] for role, pids in node.items()}
            cpu.append(sum(one.cpu_ns for one in spent.values()) / elapsed_s / 1e7)
            wakeups.append({role: one.wakeups.total() / elapsed_s for role, one in spent.items()})
        text = "CPU of a node without traffic, of one core"
        self.figures.put("idle_cpu_percent", max(cpu), text, at_most(0.5), "0.000 %", rounds=cpu)
        most = max(sum(node.values()) for node in wakeups)
        text = "wake-ups of a node without traffic"
        self.figures.put("idle_wakeups_per_s", most, text, at_most(None, aim=0), "0.0 /s")
        self.figures.details["idle_wakeups_per_s"] = wakeups

    async def _describe(self) -> None:
        """Record the settings that affect the results, as found on the machine."""
        client, lab, facts = self.pairs["weft"].client, self.lab.facts(), self.figures.facts
        facts["runs"] = self.settings.rounds
        facts["congestion_control"] = load.CONGESTION_CONTROL
        facts["container_mtu"] = client.mtu(client.interface)
        facts["underlay_mtu"] = lab["underlay_mtu"]
        facts["bridge_nf_call_iptables"] = lab["net/bridge/bridge-nf-call-iptables"]
        for side, listing in (
            ("container", await client.run("ethtool", "-k", client.interface)),
            ("underlay", await client.host.run("ethtool", "-k", client.host.uplink)),
        ):
            for name, state in environment.parse_offloads(listing.stdout).items():
                facts[f"{side}_{name.replace('-', '_')}"] = state
        self.figures.tables["settings"] = Table(
            lead=f"Unencrypted traffic: {self.settings.rounds} rounds."
            f" MTU: {facts['container_mtu']} in the containers,"
            f" {facts['underlay_mtu']} on the underlay. Redis {self.redis.version()}."
        )
        self.figures.details.update(
            lab=lab,
            settings=self.settings,
            sysctls_outside=environment.sysctls(),
            overlay=(await self.lab.hosts[client.host.index - 1].connections())[0]["Overlay"],
        )


def _processes(host: Host) -> dict[str, list[int]]:
    """Return the process ids of a node by role.

    Raises:
        LoadError: a process is missing.
    """
    roles = {
        "supervisor": host.pids("launch"),
        "control": host.pids("control"),
        "router": host.pids("router"),
    }
    missing = [role for role, pids in roles.items() if not pids]
    if missing:
        raise load.LoadError(f"{host.name}: no {' and no '.join(missing)} process")
    return roles


async def run() -> Figures:
    """Build the lab, run the benchmark, and remove the lab.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: something in the lab does not work.
    """
    settings = Settings.from_environment()
    preflight.check((*preflight.ALWAYS, "iperf3", "iptables-restore", "nft", "socat", "tc"))
    async with Lab(nodes=paths.HOSTS) as lab:
        await paths.start(lab)
        await anyio.sleep(SETTLE_S)
        return await SystemBench(lab, BUILD, settings).run()
