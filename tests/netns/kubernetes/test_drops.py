"""Tests that metrics and doctor show the drops of the node's protections."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.kubernetes.workloads import Shop, reaches
from tests.netns.support import http_get, netns
from tests.waiting import until
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

_SEND = """
import socket, sys
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
sender.bind((sys.argv[1], 0))
for _ in range(5):
    sender.sendto(b"x", (sys.argv[2], int(sys.argv[3])))
"""


def _send(pod: Pod, source: str, target: str, port: int) -> None:
    pod.run(sys.executable, "-c", _SEND, source, target, str(port))


async def _drops(host: Host) -> list[str]:
    names = ("weft_port_security_drops_total", "weft_router_port_drops_total")
    return [one for one in (await http_get(host, "/metrics")).splitlines() if one.startswith(names)]


async def test_drops_are_counted_for_the_pod_that_sent_them(tmp_path: Path) -> None:
    """With IPv6, each new pod makes the node rewrite its bridge table."""
    async with Lab(2, containers=0) as lab:
        host, outside = lab.hosts
        host.sysctl({"net/ipv4/ip_forward": 1})
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(host)
            cluster.start(host, IPALLOC_RANGE6="fd00:32::/56")
            await cluster.serving(host)
            shop = Shop(cluster)
            try:
                vpn, web = (shop.start(host, name, name) for name in ("vpn", "web"))
                await until(lambda: reaches(vpn, shop.addresses["web"]), "the pods talk")
                _send(vpn, "192.168.77.2", shop.addresses["web"], 5000)
                web.run("ping", "-c", "1", "-W", "1", outside.address)
                _send(web, shop.addresses["web"], outside.address, 6783)
                late = shop.start(host, "late", "late")
                await until(lambda: reaches(late, shop.addresses6["web"]), "IPv6 works")
                to_routers = "weft_router_port_drops_total 5"
                spoofed = 'weft_port_security_drops_total{sender="shop/vpn"} 5'
                assert await _drops(host) == [spoofed, to_routers]

                argv = (*weft_argv(), "doctor", "--http-addr", host.http_socket)
                said = (await host.run(*argv, check=False, env=weft_environment())).stdout
                lines = {line[6:22].strip(): line for line in said.splitlines() if line[:2] == "ok"}
                assert lines["port security"].endswith("sent by shop/vpn (5)")
                assert lines["router ports"].endswith(": 5")
                assert "weft_host_restored_total 0" in await http_get(host, "/metrics")

                cluster.call(host, "DEL", vpn).assert_empty()
                assert await _drops(host) == [to_routers]
            finally:
                shop.close()
