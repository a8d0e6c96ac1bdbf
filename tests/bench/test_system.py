"""Tests that the shortest run of the system benchmark measures every path and the idle node."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.ciphers import keys, limit, tunnels
from bench.publish.files import README
from bench.rivals import programs
from bench.rivals.overlays import RIVALS
from bench.system import families, paths, redis
from bench.system.paths import CACHE_VARIANTS, CONTAINER_MTU, MESHES, VARIANTS
from bench.system.run import UDP_PAYLOADS, Settings, SystemBench
from tests.bench.pages import assert_fills_page
from weftnet.lab.lab import Lab

pytestmark = pytest.mark.skipif(not redis.is_available(), reason="needs redis-benchmark")

SHORT = Settings(
    rounds=1,
    tcp_s=0.2,
    local_tcp_s=0.2,
    turn_mb=20,
    loss_s=1,
    request_turns=1,
    close_request_turns=1,
    redis_requests=1000,
    udp_s=0.3,
    udp_large_s=0.1,
    pings=20,
    ping_interval_s=0.002,
    idle_s=0.5,
)


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.anyio
@pytest.mark.daily
async def test_every_path_is_measured(tmp_path: Path) -> None:
    async with Lab(nodes=paths.HOSTS) as lab:
        await paths.start(lab)
        figures = await SystemBench(lab, tmp_path, SHORT).run()
        sleeve, pipeline = [
            (await paths.hosts(lab, name)[0].report())["Counters"]
            for name in ("sleeve", "pipeline")
        ]
        reference = paths.hosts(lab, "vxlan")[0]
        assert not reference.pids("router")
        assert reference.read("/sys/class/net/vxlan/bridge/nf_call_iptables") == "1"
        await lab.vxlan_pair()[0].ping(lab.vxlan_pair()[1], count=1)
        assert f"dst={lab.vxlan_pair()[1].ipv4} " in reference.read("/proc/net/nf_conntrack")
    assert sleeve["direct_batches"] > pipeline["direct_batches"] == 0
    found = figures.summary()
    for variant in VARIANTS:
        assert found[f"rr_{variant}_per_s"] > 0
        assert found[f"crr_{variant}_per_s"] > 0
        assert found[f"redis_{variant}_per_s"] > 100
        assert found[f"tcp1_{variant}_gbps"] > 0.01
        assert found[f"tcp4_{variant}_gbps"] > 0.01
        assert found[f"rtt_{variant}_us"] > 1
        udp = figures.charts["unencrypted"].series[-len(UDP_PAYLOADS) :]
        assert all(series.median(variant) > 100 for series in udp)
    assert all(found[f"service_rr_{variant}_per_s"] > 0 for variant in CACHE_VARIANTS)
    for series in figures.charts["local"].series:
        assert all(series.median(variant) > 0 for variant in ("bridge", *CACHE_VARIANTS))
    assert found["container_mtu"] == CONTAINER_MTU
    assert len(figures["idle_cpu_percent"].rounds) == 2
    assert len(figures["router_rss_mb"].rounds) == 2 * len(MESHES)
    assert_ratios(
        found,
        tcp1_over_vxlan=("tcp1_weft_gbps", "tcp1_vxlan_gbps"),
        pipeline_tcp1_over_vxlan=("tcp1_pipeline_gbps", "tcp1_vxlan_gbps"),
        udp64_pps_over_vxlan=("udp64_weft_pps", "udp64_vxlan_pps"),
        rr_over_uncached=("rr_weft_per_s", "rr_uncached_per_s"),
        service_rr_over_uncached=("service_rr_weft_per_s", "service_rr_uncached_per_s"),
        host_rr_over_unhooked=("host_rr_weft_per_s", "host_rr_uncached_per_s"),
        local_rr_over_bridge=("local_rr_weft_per_s", "local_rr_bridge_per_s"),
        rtt_over_socat=("lone_rtt_sleeve_us", "lone_rtt_socat_us"),
    )
    assert "| Unencrypted | Weftnet |" in assert_fills_page("paths", figures)[README]


def assert_ratios(found: dict[str, float], **ratios: tuple[str, str]) -> None:
    for key, (ours, theirs) in ratios.items():
        assert found[key] == pytest.approx(found[ours] / found[theirs], rel=0.01, abs=1e-4), key


@pytest.mark.netns
@pytest.mark.timeout(900)  # the first run builds the rivals
@pytest.mark.anyio
@pytest.mark.daily
async def test_every_cipher_is_measured(tmp_path: Path) -> None:
    programs.build()
    figures = await tunnels.measure(tmp_path, SHORT, RIVALS)  # raises if another cipher is agreed
    variants = (*tunnels.VARIANTS, limit.VARIANT, *(rival.variant for rival in RIVALS))
    for series in figures.charts["encrypted"].series:
        assert all(series.median(variant) > 0 for variant in variants)
    assert_ratios(
        figures.summary(),
        tcp1_secretbox_over_plain=("cipher_secretbox_tcp1_gbps", "cipher_plain_tcp1_gbps"),
        udp64_gcm_over_plain=("cipher_gcm_udp64_pps", "cipher_plain_udp64_pps"),
        gcm_tcp1_over_limit=("cipher_gcm_tcp1_gbps", "cipher_limit_tcp1_gbps"),
        gcm_rr_over_nebula=("cipher_gcm_rr_per_s", "cipher_nebula_rr_per_s"),
        gcm_loaded_rtt_over_idle=("cipher_gcm_loaded_rtt_us", "cipher_gcm_rtt_us"),
    )
    has_caveat = figures["gcm_tcp1_over_nebula"].text.endswith(" without offloads")
    assert has_caveat == (figures.facts["nebula_offloads"] == "off")
    assert "| Weftnet | wireguard-go |" in assert_fills_page("tunnels", figures)[README]


@pytest.mark.netns
@pytest.mark.timeout(120)
@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.parametrize("backend", sorted({"openssl", limit.router_backend()}))
async def test_the_minimal_tunnel_forwards_through_conntrack(backend: str, tmp_path: Path) -> None:
    async with Lab(2) as lab:
        pair = await limit.connect(lab, lab.hosts, tmp_path, backend)
        full = await pair.client.ping(pair.server, size=CONTAINER_MTU - 28, dont_fragment=True)
        assert full.ok
        for host in lab.hosts:
            assert f"dst={pair.server.ipv4} " in host.read("/proc/net/nf_conntrack")


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.anyio
@pytest.mark.daily
async def test_both_families_are_measured() -> None:
    figures = await families.measure(SHORT)
    assert_fills_page("families", figures)
    for name in (
        "all6_over_vxlan6",
        "tcp6_over_tcp4",
        "gcm_tcp6_over_tcp4",
        "underlay6_over_underlay4",
    ):
        assert figures[name].value > 0


@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.anyio
@pytest.mark.daily
async def test_host_keys_are_measured() -> None:
    figures = await keys.run(SHORT, revocations=1)
    assert figures["keys_tcp1_over_password"].value > 0
    assert figures["revoke_ms"].value > 0
    assert_fills_page("keys", figures)
