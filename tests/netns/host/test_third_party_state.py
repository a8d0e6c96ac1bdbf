"""Tests of a whole node on a host with a crashing nft, or odd third-party rules and routes."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from tests.cluster.server import NAMESPACES, PODS
from tests.cni.calls.runtime import Pod
from tests.netns.host.nft_checks import OPTIONS, check_fails_closed, check_serves, filter_warning
from tests.netns.kube import Cluster
from tests.netns.support import http_get, netns
from weftnet.cni.codes import CniCode
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Names that are not UTF-8, or that nft would take for syntax, and routes of unusual kinds.
ODDITIES = r"""
odd=$(printf 'odd\377\377\377\377\377\377')
ip link add weave type bridge
ip link add "$odd" up type bridge
ip link set "$odd" alias "$odd"
ip addr add 198.51.100.1/28 dev "$odd"
ip link add "${odd}m" link weave up type macvlan
split=$(printf 'a\034b')
ip link add "$split" up type bridge
ip route add 198.51.100.64/28 dev "$split"
for name in "${odd}p" 'star*' '@at' 'quo"te'; do
    ip link add name "$name" master weave up type veth
done
ip route add blackhole 198.51.100.16/28
ip route add 198.51.100.32/28 nexthop via 198.51.100.2 nexthop via 198.51.100.3
ip route add 198.51.100.48/28 via inet6 fe80::1 dev "$odd" table 1000
ip route add 2001:db8:1::/48 dev "$odd"
iptables-nft -N "$odd"
iptables-nft -P FORWARD DROP
iptables-nft -A FORWARD -i "$odd" -m comment --comment "$odd
-A" -j "$odd"
iptables-nft -t mangle -A FORWARD -p tcp --syn -j TCPMSS --clamp-mss-to-pmtu
if command -v ipset; then
    ipset create "$odd" hash:net,iface comment
    ipset add "$odd" "198.51.100.0/24,$odd" comment "$odd"
fi
"""


async def test_odd_names_rules_and_routes_do_no_harm() -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        await host.run("sh", "-ec", ODDITIES)
        await host.start_weft(*OPTIONS, peers=[], attach=False)
        await check_serves(lab, host)
        assert not await filter_warning(host)
        assert "weave_" in await http_get(host, "/metrics")
        table = (await host.run("nft", "list", "table", "bridge", "weave")).stdout
        assert all(f'iifname "{start}*"' in table for start in ("odd", "star", "quo"))
        setting = await host.run("sh", "-c", "cat /proc/sys/net/ipv6/conf/odd*m/accept_ra")
        assert setting.stdout == "0\n"
        argv = (*weft_argv(), "doctor", "--http-addr", host.http_socket)
        doctor = await host.run(*argv, check=False, env=weft_environment(), timeout_s=60)
        assert "overlap" in doctor.stdout, doctor.stderr
        assert await host.stop_weft() == 0


async def test_a_host_without_the_names_of_protocols() -> None:
    """Debian's nftables only recommends the package netbase."""
    async with Lab(1) as lab:
        (host,) = lab.hosts
        await host.run("mount", "--bind", "/dev/null", "/etc/protocols")
        await host.start_weft(*OPTIONS, peers=[], attach=False)
        await check_serves(lab, host)
        assert not await filter_warning(host)


@pytest.fixture
def crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> anyio.Path:
    """Return a file whose presence crashes nft; tests/versions/test_nft.py has a real cause."""
    flag, program = anyio.Path(tmp_path, "crash"), tmp_path / "nft"
    program.write_text(
        f'#!/bin/sh\nulimit -c 0\n[ ! -e {flag} ] || kill -SEGV $$\nexec {shutil.which("nft")} "$@"'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    return flag


async def test_no_container_is_attached_without_the_rules(crash: anyio.Path) -> None:
    await check_fails_closed(lambda _: crash.touch(), lambda _: crash.unlink())


async def test_no_pod_starts_without_the_rules(crash: anyio.Path, tmp_path: Path) -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Pod("web")) as pod:
            metadata = {"namespace": "shop", "name": "web", "uid": "1"}
            cluster.api.collections[NAMESPACES].put({"metadata": {"name": "shop"}})
            cluster.api.collections[PODS].put({"metadata": metadata, "spec": {"nodeName": "h1"}})
            cluster.join(host)
            # with IPv6, a pod's rules need nft; its elements alone are written by netlink
            cluster.start(host, IPALLOC_RANGE6="fd00:32::/56")
            await cluster.serving(host)
            names = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=1"
            await crash.touch()
            refused = cluster.call(host, "ADD", pod, args=names)
            assert refused.code == CniCode.TRY_AGAIN
            assert "SIGSEGV" in str(refused)
            cluster.call(host, "DEL", pod).assert_empty()
            assert pod.links() == {"lo"}
            assert "SIGSEGV" in await filter_warning(host)
            await crash.unlink()
            assert cluster.call(host, "ADD", pod, args=names).result["ips"]


async def test_the_launch_corrects_what_doctor_has_promised() -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        host.sysctl({"net/ipv4/ip_forward": 1, "net/bridge/bridge-nf-call-iptables": 0})
        host.ip(
            "link add weave type bridge stp_state 1",
            "tuntap add vethwe-bridge mode tap vnet_hdr",
            "link set vethwe-bridge master weave",
            "link set vethwe-bridge type bridge_slave hairpin on isolated on",
        )
        host.sysctl({"net/ipv6/conf/weave/accept_ra": 1})
        await host.run("iptables", "-P", "FORWARD", "DROP")

        async def checks() -> list[dict[str, str]]:
            words = ("doctor", "--json", "--http-addr", host.http_socket)
            return json.loads(await host.weft_command(*words))

        promised = {one["Name"] for one in await checks() if "launch corrects" in one["Detail"]}
        assert promised >= {"bridge", "bridge-nf", "hairpin", "accept_ra", "forward policy"}
        await host.start_weft(peers=[], attach=False)
        await host.expose()
        assert not promised & {one["Name"] for one in await checks() if one["State"] != "ok"}
