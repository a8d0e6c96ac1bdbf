"""Tests of the host's kernel settings: which control sets, which it reports, and when it checks."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.host import bridge as bridges
from weftnet.host import service as module
from weftnet.host.firewall.bridge_netfilter import BridgeNetfilter
from weftnet.host.needed_settings import kernel_tables, warnings_of
from weftnet.host.service import HostService, HostSettings
from weftnet.linux.settings.ipv6 import ipv6_problem, kernel_families


@in_netns
async def test_a_sysctl_is_repaired_without_a_notification() -> None:
    sh("ip link add weave type bridge; ip link set weave up")
    sh("ip link add mv0 link weave type macvlan; ip link set mv0 up")
    switch, accept = "/proc/sys/net/bridge/bridge-nf-call-iptables", "net/ipv6/conf/mv0/accept_ra"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_CHECK_MAX_S", 0.2)
        async with anyio.create_task_group() as tasks:
            await tasks.start(HostService(HostSettings()).run)
            # nothing to be done while the packets of all bridges pass
            await until(lambda: sh(f"cat /proc/sys/{accept}") == "0\n", "refused at first")
            await anyio.sleep(0.5)
            sh(f"echo 0 > {switch}; echo 1 > /proc/sys/{accept}")
            await until(lambda: "nf_call_iptables 1" in sh("ip -d link show weave"), "set again")
            await until(lambda: sh(f"cat /proc/sys/{accept}") == "0\n", "refused again")
            assert not bridges.global_nf_call()
            tasks.cancel_scope.cancel()


def modprobe(directory: Path, script: str) -> None:
    tool = directory / "modprobe"
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)


def test_the_module_is_loaded_for_our_bridge_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    settings = tmp_path / "bridge"
    netfilter = BridgeNetfilter(settings)
    modprobe(tmp_path, 'echo "modprobe: FATAL: Module br_netfilter not found." >&2; exit 1')
    netfilter.repair()
    assert "(modprobe: FATAL: Module br_netfilter not found.)" in str(netfilter.problem)
    assert "services" in str(netfilter.problem)
    assert "run 'modprobe br_netfilter'" in str(netfilter.problem)

    names = ("bridge-nf-call-iptables", "bridge-nf-call-ip6tables")
    made = "; ".join(f"echo 1 > {settings}/{name}" for name in names)
    modprobe(tmp_path, f'test "$1" = br_netfilter && mkdir {settings} && {{ {made}; }}')
    netfilter.repair()  # not again at once
    assert netfilter.problem
    netfilter = BridgeNetfilter(settings)
    netfilter.repair()
    assert netfilter.problem is None
    assert [(settings / name).read_text() for name in names] == ["0", "0"]
    # what somebody else has decided stays
    (settings / names[0]).write_text("1")
    netfilter.repair()
    assert (settings / names[0]).read_text() == "1"


def test_tables_that_are_nearly_full(tmp_path: Path) -> None:
    settings, proc = tmp_path / "net", tmp_path / "proc"
    for family in ("ipv4", "ipv6"):
        (settings / family / "neigh/default").mkdir(parents=True)
        (settings / family / "neigh/default/gc_thresh3").write_text("1024\n")
    (settings / "netfilter").mkdir()
    (settings / "netfilter/nf_conntrack_count").write_text("65000\n")
    (settings / "netfilter/nf_conntrack_max").write_text("65536\n")
    (proc / "stat").mkdir(parents=True)
    (proc / "arp").write_text("IP address\n" + "10.32.0.1\n" * 3)
    # for the whole machine, where the kernel shows it
    (proc / "stat/ndisc_cache").write_text(
        "entries  allocs\n00000384 0000ffff\n00000384 00000001\n"
    )
    found = list(kernel_tables(settings, proc))
    assert [(each.what, each.entries, each.is_nearly_full) for each in found] == [
        ("IPv4 neighbours", 3, False),
        ("IPv6 neighbours", 900, True),
        ("connections", 65000, True),
    ]
    assert "run 'sysctl -w net.netfilter.nf_conntrack_max=262144'" in found[2].remedy
    assert "net.ipv6.neigh.default.gc_thresh3=8192" in found[1].remedy


@pytest.mark.netns
def test_the_hosts_own_neighbours_are_counted(tmp_path: Path) -> None:
    (tmp_path / "ipv4/neigh/default").mkdir(parents=True)
    (tmp_path / "ipv4/neigh/default/gc_thresh3").write_text("4\n")

    @in_netns
    async def run() -> None:
        sh("ip link add weave type bridge; ip link set weave up; ip addr add 10.0.0.1/8 dev weave")
        assert next(kernel_tables(tmp_path)).entries == 0
        for number in range(2, 6):
            sh(f"ip neigh add 10.0.0.{number} lladdr 02:00:00:00:00:02 dev weave")
        assert next(kernel_tables(tmp_path)).entries == 4

    run()


def test_a_kernel_without_ipv6(tmp_path: Path) -> None:
    assert kernel_families(tmp_path) == (Family.IPV4,)
    assert warnings_of("weave", [Family.IPV4], tmp_path, tmp_path) == []
    (warning,) = warnings_of("weave", list(Family), tmp_path, tmp_path)
    assert warning.remedy == "boot it without ipv6.disable=1"


@in_netns
async def test_a_bridge_that_is_too_narrow_for_ipv6() -> None:
    assert ipv6_problem("weave") is None
    sh("ip link add weave type bridge; ip link set weave mtu 1279")
    assert "its MTU is below 1280" in str(ipv6_problem("weave"))
