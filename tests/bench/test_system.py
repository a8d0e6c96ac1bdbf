"""Tests that the shortest run of the system benchmark measures every path and the idle node."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.ciphers import keys, limit, tunnels
from bench.figures import Figures
from bench.figures.datapath import add_families, add_keys, add_system
from bench.system import families, paths, redis
from bench.system.paths import CACHE_VARIANTS, CONTAINER_MTU, MESHES, VARIANTS
from bench.system.run import Settings, SystemBench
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
        result = await SystemBench(lab, tmp_path, SHORT).run()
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
    for variant in VARIANTS:
        assert result.rr_per_s[variant][0] > 0
        assert result.crr_per_s[variant][0] > 0
        assert result.redis_per_s[variant][0] > 100
        assert result.tcp1_gbps[variant][0] > 0.01
        assert result.tcp4_gbps[variant][0] > 0.01
        assert result.rtt_us[variant][0] > 1
        assert all(rates[0] > 100 for rates in result.udp_pps[variant].values())
    assert all(result.service_rr_per_s[variant][0] > 0 for variant in CACHE_VARIANTS)
    assert result.host_rr_per_s
    for local in (result.local.tcp1_gbps, result.local.rr_per_s, result.local.redis_per_s):
        assert all(local[variant][0] > 0 for variant in ("bridge", *CACHE_VARIANTS))
    assert result.settings["container_mtu"] == CONTAINER_MTU
    assert (len(result.idle), len(result.router_rss_mb)) == (2, 2 * len(MESHES))
    figures = Figures()
    add_system(figures, result)
    assert figures.values["tcp1_over_vxlan"] > 0


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.anyio
@pytest.mark.daily
async def test_every_cipher_is_measured(tmp_path: Path) -> None:
    result = await tunnels.measure(tmp_path, SHORT, rivals=())
    assert result.ciphers == {"plain": "none", "secretbox": "secretbox", "gcm": "aes-256-gcm"}
    requests = (result.rr_per_s, result.crr_per_s, result.redis_per_s)
    for measured in (result.tcp1_gbps, result.udp64_pps, *requests):
        assert all(measured[variant][0] > 0 for variant in (*tunnels.VARIANTS, limit.VARIANT))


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
    figures = Figures()
    add_families(figures, await families.measure(SHORT))
    for name in (
        "all6_over_vxlan6",
        "tcp6_over_tcp4",
        "gcm_tcp6_over_tcp4",
        "underlay6_over_underlay4",
    ):
        assert figures.values[name] > 0


@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.anyio
@pytest.mark.daily
async def test_host_keys_are_measured() -> None:
    figures = Figures()
    revocation = await keys.measure_revocation()
    add_keys(figures, keys.KeysResult(await keys.measure_tcp(SHORT), [revocation]))
    assert figures.values["keys_tcp1_over_password"] > 0
    assert figures.values["revoke_ms"] > 0
