"""The system benchmark: each tier of Weftnet's data path, kernel VXLAN and raw veth in one lab.

Results differ more between runs than between most paths, so only results of the same run are
compared. Every round measures each path once, in an order that rotates, and figures are medians
over rounds. All paths have the same container MTU and share the same cores. On every path, bridged
frames pass through iptables with connection tracking.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import msgspec

from bench import environment
from bench.system import load, paths, service, uplink, usage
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
#: Offloads switched off to imitate a network card that cannot cut VXLAN super-frames itself.
CUT_FEATURES = ("tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation")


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


class Idle(msgspec.Struct, frozen=True):
    """The load of a node without traffic: CPU in percent of one core, and wake-ups by process."""

    cpu_percent: float
    wakeups_per_s: float
    wakeups_by_process: dict[str, float]


class LocalResult(msgspec.Struct):
    """The measurements between two containers of one host, by variant and round."""

    tcp1_gbps: dict[str, list[float]] = msgspec.field(default_factory=dict)
    rr_per_s: dict[str, list[float]] = msgspec.field(default_factory=dict)
    redis_per_s: dict[str, list[float]] = msgspec.field(default_factory=dict)


class SystemResult(msgspec.Struct):
    """All measurements by round, with units in the names. UDP rates are keyed by payload bytes.

    ``host_rr_per_s`` is empty if the flow cache has no programs on the uplinks.
    """

    tcp1_gbps: dict[str, list[float]]
    tcp4_gbps: dict[str, list[float]]
    rr_per_s: dict[str, list[float]]
    crr_per_s: dict[str, list[float]]
    redis_per_s: dict[str, list[float]]
    service_rr_per_s: dict[str, list[float]]
    host_rr_per_s: dict[str, list[float]]
    local: LocalResult
    udp_pps: dict[str, dict[int, list[float]]]
    udp64_sent_pps: dict[str, list[float]]
    rtt_us: dict[str, list[float]]
    lone_rtt_us: dict[str, list[float]]
    loss_gbps: dict[str, list[float]]
    tcp1_cut_gbps: dict[str, list[float]]
    router_cores_per_gbps: list[float]
    idle: list[Idle]
    router_rss_mb: list[float]
    settings: dict[str, Any]
    under_load: LoadedRtt


def _empty() -> dict[str, list[float]]:
    return {variant: [] for variant in VARIANTS}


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
        self.result = SystemResult(
            tcp1_gbps=_empty(),
            tcp4_gbps=_empty(),
            rr_per_s=_empty(),
            crr_per_s=_empty(),
            redis_per_s=_empty(),
            service_rr_per_s={},
            host_rr_per_s={},
            local=LocalResult(),
            udp_pps={
                name: {size: [] for size in (load.UDP_PAYLOAD_BYTES, *UDP_LARGE_PAYLOADS)}
                for name in VARIANTS
            },
            udp64_sent_pps=_empty(),
            rtt_us=_empty(),
            lone_rtt_us={"sleeve": [], "socat": []},
            loss_gbps=_empty(),
            tcp1_cut_gbps=_empty(),
            router_cores_per_gbps=[],
            idle=[],
            router_rss_mb=[],
            settings={},
            under_load=LoadedRtt(),
        )

    async def run(self) -> SystemResult:
        """Run all measurements."""
        self.result.settings = await self._describe()
        for pair in self.pairs.values():
            await load.warm_up(pair, self.settings.turn_mb)
        for number in range(self.settings.rounds):
            print(f"  round {number + 1} of {self.settings.rounds}", flush=True)
            for pair in self._in_turn(number, VARIANTS):
                await self._measure(pair)
            await self._tcp(self._in_turn(number, VARIANTS), 1, self.result.tcp1_gbps)
            await self._tcp(self._in_turn(number, VARIANTS), 4, self.result.tcp4_gbps)
            await self._requests(self._in_turn(number, VARIANTS))
            await load.rtt_under_load(
                self._in_turn(number, VARIANTS),
                count=self.settings.pings,
                into=self.result.under_load,
            )
        self.result.router_rss_mb = [
            max(usage.rss_peak_mb(pid) for pid in host.pids("router"))
            for name in MESHES
            for host in paths.hosts(self.lab, name)
        ]
        await self._hosts()
        await self._local()
        await self._cut()
        await self._lone_frames()
        print("  loss", flush=True)
        self.lab.set_loss(LOSS)
        for number in range(self.settings.rounds):
            for pair in self._in_turn(number, ("raw", "weft", "sleeve")):
                gbps = await load.tcp_gbps(pair, streams=1, seconds=self.settings.loss_s)
                self.result.loss_gbps[pair.variant].append(gbps)
        self.lab.set_loss(0.0)
        print("  idle", flush=True)
        self.result.idle = await self._idle()
        await self._service()  # last, since its rules stay
        return self.result

    async def _tcp(self, pairs: list[Pair], streams: int, into: dict[str, list[float]]) -> None:
        found = await load.tcp_in_turns(
            pairs, streams=streams, seconds=self.settings.tcp_s, turn_mb=self.settings.turn_mb
        )
        load.add_round(into, found)

    async def _requests(self, pairs: list[Pair]) -> None:
        found = await load.requests_in_turns(pairs, self.rr_tool, turns=self.settings.request_turns)
        load.add_round(self.result.rr_per_s, found["rr"])
        load.add_round(self.result.crr_per_s, found["crr"])
        rates = await self.redis.requests_per_s(pairs, requests=self.settings.redis_requests)
        load.add_round(self.result.redis_per_s, rates)

    async def _close_requests(self, pairs: list[Pair]) -> dict[str, list[float]]:
        """Return all rounds of requests per second of variants that may differ little."""
        rounds: dict[str, list[float]] = {}
        for number in range(self.settings.rounds):
            found = await load.requests_in_turns(
                load.rotated(pairs, number),
                self.rr_tool,
                turns=self.settings.close_request_turns,
                modes=["rr"],
            )
            load.add_round(rounds, found["rr"])
        return rounds

    async def _hosts(self) -> None:
        """Measure what the flow cache's programs on the uplinks cost the hosts' own traffic."""
        print("  host to host", flush=True)
        pairs = [
            Pair(name, *map(load.as_end, paths.hosts(self.lab, name))) for name in CACHE_VARIANTS
        ]
        if await self._only_cached_is_hooked():
            rounds = await self._close_requests(pairs)
            if await self._only_cached_is_hooked():
                self.result.host_rr_per_s = rounds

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
        settings, local = self.settings, self.result.local
        pairs = paths.on_one_host(self.lab)
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for number in range(settings.rounds):
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=settings.local_tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(local.tcp1_gbps, gbps)
            found = await load.requests_in_turns(
                turn, self.rr_tool, turns=settings.request_turns, modes=["rr"]
            )
            load.add_round(local.rr_per_s, found["rr"])
            rates = await self.redis.requests_per_s(turn, requests=settings.redis_requests)
            load.add_round(local.redis_per_s, rates)

    async def _service(self) -> None:
        """Measure requests to a ClusterIP Service, with the flow cache and without."""
        print("  to a Service", flush=True)
        pairs = [
            await service.create(self.pairs[name], paths.hosts(self.lab, name))
            for name in CACHE_VARIANTS
        ]
        await anyio.sleep(RULES_SETTLE_S)
        self.result.service_rr_per_s = await self._close_requests(pairs)

    async def _lone_frames(self) -> None:
        """Measure round trips through the routers, and through the simplest tunnel program."""
        print("  next to socat", flush=True)
        async with references.socat_pair(self.lab, CONTAINER_MTU) as ends:
            for end in ends:
                paths.pass_iptables(end.host, "socat")
            self.pairs["socat"] = Pair("socat", *ends)
            for number in range(self.settings.rounds):
                pairs = self._in_turn(number, ("socat", "sleeve"))
                found = await load.rtt_in_turns(
                    pairs, count=self.settings.pings, interval_s=LONE_INTERVAL_S
                )
                load.add_round(self.result.lone_rtt_us, found)

    async def _cut(self) -> None:
        """Measure TCP while the kernel has to cut the super-frames of VXLAN itself."""
        print("  without tunnel offload", flush=True)
        await self._set_tunnel_offload("off")
        for number in range(self.settings.rounds):
            await self._tcp(self._in_turn(number, ("vxlan", "weft")), 1, self.result.tcp1_cut_gbps)
        await self._set_tunnel_offload("on")

    async def _set_tunnel_offload(self, value: str) -> None:
        """Switch tunnel offload both with an outer checksum (reference) and without (weft)."""
        for host in (*paths.hosts(self.lab, "vxlan"), *paths.hosts(self.lab, "weft")):
            features = [word for name in CUT_FEATURES for word in (name, value)]
            await host.run("ethtool", "-K", host.uplink, *features)

    def _in_turn(self, number: int, variants: tuple[str, ...]) -> list[Pair]:
        return load.rotated([self.pairs[name] for name in variants], number)

    async def _measure(self, pair: Pair) -> None:
        name, settings, result = pair.variant, self.settings, self.result
        result.rtt_us[name].append(
            await load.rtt_us(pair, count=settings.pings, interval_s=settings.ping_interval_s)
        )
        if name == "weft":
            before = self._router_cpu_ns()
            gbps = await load.tcp_gbps(pair, streams=1, seconds=1)
            result.router_cores_per_gbps.append((self._router_cpu_ns() - before) / 1e9 / gbps)
        for payload, rates in result.udp_pps[name].items():
            small = payload == load.UDP_PAYLOAD_BYTES
            seconds = settings.udp_s if small else settings.udp_large_s
            rate = await load.udp_pps(pair, self.udp_tool, payload=payload, seconds=seconds)
            rates.append(rate.received_pps)
            if small:
                result.udp64_sent_pps[name].append(rate.sent_pps)

    def _router_cpu_ns(self) -> int:
        """Return the CPU time of the two routers whose frames the kernel forwards."""
        return sum(
            usage.usage(host.pids("router")).cpu_ns for host in paths.hosts(self.lab, "weft")
        )

    async def _idle(self) -> list[Idle]:
        await anyio.sleep(SETTLE_S)
        nodes = [_processes(host) for host in paths.hosts(self.lab, "weft")]
        before = [{role: usage.usage(pids) for role, pids in node.items()} for node in nodes]
        if not all(one.cpu_ns for node in before for one in node.values()):
            raise load.LoadError("a process of a node is missing, or shows no CPU time")
        start = anyio.current_time()
        await anyio.sleep(self.settings.idle_s)
        elapsed_s = anyio.current_time() - start
        found = []
        for node, earlier in zip(nodes, before, strict=True):
            spent = {role: usage.usage(pids) - earlier[role] for role, pids in node.items()}
            wakeups = {role: one.wakeups.total() / elapsed_s for role, one in spent.items()}
            cpu_ns = sum(one.cpu_ns for one in spent.values())
            found.append(Idle(cpu_ns / elapsed_s / 1e7, sum(wakeups.values()), wakeups))
        return found

    async def _describe(self) -> dict[str, Any]:
        """Return the settings that affect the results, as found on the machine."""
        client = self.pairs["weft"].client
        shown = (await client.run("ethtool", "-k", client.interface)).stdout
        underlay = (await client.host.run("ethtool", "-k", client.host.uplink)).stdout
        return {
            **self.lab.facts(),
            "congestion_control": load.CONGESTION_CONTROL,
            "container_mtu": client.mtu(client.interface),
            "container_offloads": environment.parse_offloads(shown),
            "underlay_offloads_found": environment.parse_offloads(underlay),
            "loss_fraction": LOSS,
            "sysctls_outside": environment.sysctls(),
            "redis_version": self.redis.version(),
            "rounds": self.settings.rounds,
            "tcp_s": self.settings.tcp_s,
            "udp_s": self.settings.udp_s,
            "idle_s": self.settings.idle_s,
            "overlay": (await self.lab.hosts[client.host.index - 1].connections())[0]["Overlay"],
        }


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


async def run(build_dir: Path) -> SystemResult:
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
        return await SystemBench(lab, build_dir, settings).run()
