"""Made-up measurements for the tests of the benchmarks' figures and of their publication."""

from __future__ import annotations

from bench.ciphers.tunnels import CipherResult, RivalFacts
from bench.containers.attach import AttachResult
from bench.containers.cost import Costs, HostCost
from bench.containers.latency import Times
from bench.containers.plugins import Burst
from bench.rivals.offloads import Offloads
from bench.system.load import LoadedRtt
from bench.system.run import Idle, LocalResult, SystemResult


def by_variant(raw: list[float], vxlan: list[float], weft: list[float]) -> dict[str, list[float]]:
    return {
        "raw": raw,
        "vxlan": vxlan,
        "weft": weft,
        "uncached": [x * 0.8 for x in weft],
        "sleeve": weft,
        "pipeline": [x / 2 for x in weft],
    }


def system_result() -> SystemResult:
    small = by_variant([1e5] * 3, [1e5] * 3, [2e5, 3e5, 2.6e5]) | {"pipeline": [1e5] * 3}
    medium = by_variant([8e4] * 3, [5e4] * 3, [9e4] * 3)
    large = by_variant([7e4] * 3, [4e4] * 3, [5e4, 6e4, 7e4])
    return SystemResult(
        tcp1_gbps=by_variant([20, 22, 21], [20, 10, 30], [8, 9, 7]),
        tcp4_gbps=by_variant([20, 20, 20], [20, 20, 20], [6, 6, 6]),
        rr_per_s=by_variant([40e3, 40e3, 40e3], [30e3, 20e3, 25e3], [24e3, 18e3, 20e3]),
        crr_per_s=by_variant([9e3, 9e3, 9e3], [8e3, 8e3, 8e3], [6e3, 7e3, 5e3]),
        redis_per_s=by_variant([70e3] * 3, [50e3] * 3, [60e3, 65e3, 55e3]),
        service_rr_per_s={"weft": [15e3, 18e3, 12e3], "uncached": [10e3] * 3},
        host_rr_per_s={"weft": [47e3] * 3, "uncached": [50e3] * 3},
        local=LocalResult(
            tcp1_gbps={"bridge": [20] * 3, "weft": [30] * 3, "uncached": [19] * 3},
            rr_per_s={"bridge": [40e3] * 3, "weft": [50e3] * 3, "uncached": [38e3] * 3},
            redis_per_s={"bridge": [80e3] * 3, "weft": [88e3] * 3, "uncached": [79e3] * 3},
        ),
        udp_pps={
            variant: {64: rates, 512: medium[variant], 1382: large[variant]}
            for variant, rates in small.items()
        },
        udp64_sent_pps=by_variant([1], [1], [1]),
        rtt_us=by_variant([30, 40, 35], [50, 50, 50], [130, 240, 135]),
        lone_rtt_us={"sleeve": [90, 100, 110], "socat": [200, 200, 200]},
        loss_gbps=by_variant([1, 1, 1], [], [0.4, 0.4, 0.5]),
        tcp1_cut_gbps=by_variant([], [10, 10, 10], [9, 11, 10]),
        router_cores_per_gbps=[0.001, 0.003, 0.002],
        idle=[Idle(0.01, 1.0, {}), Idle(0.2, 3.0, {})],
        router_rss_mb=[45.0, 51.0],
        settings={"container_mtu": 1410, "underlay_mtu": 1500, "redis_version": "7.6.5"},
        under_load=LoadedRtt(
            by_variant([100] * 3, [150] * 3, [200] * 3),
            by_variant([110] * 3, [160] * 3, [300, 250, 900]),
            by_variant([20] * 3, [15] * 3, [16] * 3),
        ),
    )


def attach_result() -> AttachResult:
    ways = {"weft": [[10.0, 20.0, 30.0], [20.0, 40.0, 60.0]], "ip": [[10.0], [10.0]]}
    few = HostCost({"router": [10] * 3, "control": [30] * 3}, {"router": [80], "control": [20]})
    many = HostCost(
        {"router": [20] * 3, "control": [30, 30, 120]}, {"router": [270], "control": [30]}
    )
    bursts = {"cpu": Burst(250, 20.0, ["too busy"]), "disk": Burst(60, 3.0, [])}
    return AttachResult(Times(ways, [[5.0], [7.0]]), Costs(few, many), bursts)


def cipher_result() -> CipherResult:
    def rounds(*values: list[float]) -> dict[str, list[float]]:
        variants = ("plain", "secretbox", "gcm", "wireguard_go", "nebula")
        found = dict(zip(variants, values, strict=True))
        return found | {"limit": [value + 1 for value in found["plain"]]}

    return CipherResult(
        tcp1_gbps=rounds([10, 8, 9], [5, 6, 4], [9, 8, 8], [4, 4, 5], [2, 1, 2]),
        udp64_pps=rounds([100] * 3, [50] * 3, [90, 80, 90], [40] * 3, [30] * 3),
        rr_per_s=rounds([900] * 3, [700] * 3, [800, 900, 750], [500] * 3, [1000] * 3),
        crr_per_s=rounds([300] * 3, [200] * 3, [250] * 3, [100] * 3, [125] * 3),
        redis_per_s=rounds([5e3] * 3, [3e3] * 3, [4e3] * 3, [1e3] * 3, [2e3] * 3),
        under_load=LoadedRtt(
            rounds([400] * 3, [500] * 3, [500] * 3, [800] * 3, [600] * 3),
            rounds([900] * 3, [1500] * 3, [1000, 2000, 1500], [30e3] * 3, [9e3] * 3),
            rounds([9] * 3, [5] * 3, [8] * 3, [4] * 3, [2] * 3),
        ),
        ciphers={},
        rivals={
            "wireguard_go": RivalFacts("v0.1.2", "go1.2.3", Offloads(6e4, 5e4, 5e4, 4e4, 1500)),
            "nebula": RivalFacts("v1.2.3", "go1.2.3", Offloads(1410, 1484, 1484, 1410, 1500)),
        },
    )
