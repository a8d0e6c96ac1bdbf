"""The system benchmark, as short as it gets: it measures every path and the node at rest."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.figures import Figures, add_system
from bench.system import ciphers
from bench.system.run import CONTAINER_MTU, MESHES, VARIANTS, Settings, SystemBench, start
from weftnet.lab.lab import Lab

SHORT = Settings(
    rounds=1,
    tcp_s=1,
    turn_mb=20,
    loss_s=1,
    request_turns=1,
    udp_s=0.3,
    udp_plot_s=0.1,
    pings=20,
    ping_interval_s=0.002,
    idle_s=0.5,
)


@pytest.mark.netns
@pytest.mark.alone
@pytest.mark.timeout(150)
@pytest.mark.anyio
async def test_every_path_is_measured(tmp_path: Path) -> None:
    async with Lab(nodes=2 * len(MESHES)) as lab:
        await start(lab)
        result = await SystemBench(lab, tmp_path, SHORT).run()
        sleeve, pipeline = [(await lab.hosts[at].report())["Counters"] for at in (2, 4)]
    assert sleeve["direct_batches"] > pipeline["direct_batches"] == 0
    for variant in VARIANTS:
        assert result.rr_per_s[variant][0] > 0
        assert result.crr_per_s[variant][0] > 0
        assert result.tcp1_gbps[variant][0] > 0.01
        assert result.tcp4_gbps[variant][0] > 0.01
        assert result.rtt_us[variant][0] > 1
        assert all(rates[0] > 100 for rates in result.udp_pps[variant].values())
    assert result.settings["container_mtu"] == CONTAINER_MTU
    assert (len(result.idle), len(result.router_rss_mb)) == (2, 2 * len(MESHES))
    figures = Figures()
    add_system(figures, result)
    assert figures.values["tcp1_over_vxlan"] > 0


@pytest.mark.netns
@pytest.mark.alone
@pytest.mark.timeout(150)
@pytest.mark.anyio
async def test_every_cipher_is_measured(tmp_path: Path) -> None:
    result = await ciphers.measure(tmp_path, SHORT, rivals=())
    assert result.ciphers == {"plain": "none", "secretbox": "secretbox", "gcm": "aes-256-gcm"}
    for measured in (result.tcp1_gbps, result.udp64_pps, result.rr_per_s, result.crr_per_s):
        assert all(measured[variant][0] > 0 for variant in ciphers.VARIANTS)
