"""Tests of network policy on whole nodes with dual-stack pods, next to a node of release 0.2."""

from __future__ import annotations

import json
import socket
from functools import partial
from pathlib import Path

from tests.cluster.server import CLUSTER_POLICIES
from tests.cni.calls.runtime import Pod
from tests.netns.kubernetes.workloads import open_shop, reaches
from tests.netns.support import http_get, netns
from tests.policy.domains.packets import resolved
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.linux.netns import Netns

pytestmark = netns()

RESOLVER = "fd00:32::a20:935"
SETTINGS = {"IPALLOC_RANGE6": "fd00:32::/56", "POLICY_RESOLVERS": RESOLVER}
ONLY_BY_NAME = {
    "metadata": {"name": "names"},
    "spec": {
        "tier": "Admin",
        "subject": {"pods": {"podSelector": {"matchLabels": {"app": "other"}}}},
        "egress": [
            {"action": "Accept", "to": [{"domainNames": ["a.example"]}]},
            {"action": "Accept", "to": [{"networks": [f"{RESOLVER}/128"]}]},
            {"action": "Deny", "to": [{"networks": ["::/0"]}]},
        ],
    },
}


def resolve(pod: Pod, resolver: Pod, address: str) -> None:
    """Let a pod receive a response with this address for a.example, by IPv6."""

    def open_socket(inside: Pod) -> socket.socket:
        with Netns.open(inside.netns) as namespace:
            made = namespace.run(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        made.settimeout(5.0)
        return made

    with open_socket(pod) as client, open_socket(resolver) as server:
        server.bind((RESOLVER, 53))
        client.sendto(b"query", (RESOLVER, 53))
        server.sendto(resolved("a.example", address), server.recvfrom(99)[1])
        assert client.recv(999)


async def test_policies_hold_for_ipv6_from_the_first_packet(tmp_path: Path) -> None:
    async with open_shop(tmp_path, spare=1, **SETTINGS) as (cluster, shop, first, second):
        old = cluster.lab.hosts[2]
        old.code = WEAVE_NET
        cluster.join(old)
        cluster.start(old)
        await cluster.serving(old)
        await second.wait_established(2)
        database = shop.start(second, "db-0", "db")
        mapped = shop.addresses6["db-0"]
        assert mapped.startswith("fd00:32::")
        assert second.weft is not None
        assert "not confirmed" not in second.weft.stderr()
        for host in (first, second):
            client = shop.start(host, f"web-{host.name}", "web")
            await until(partial(reaches, client, mapped), "it is announced")
            other = shop.start(host, f"other-{host.name}", "other")
            assert not reaches(other, mapped)
        shown = database.run("ip", "-6", "-o", "addr", "show", "dev", "eth0", "scope", "link")
        assert not reaches(other, f"{shown.split()[3].partition('/')[0]}%eth0")
        await second.run("ping", "-c", "1", "-W", "5", mapped)

        denial = {
            "Protocol": "ICMPv6",
            "Source": f"shop/other-{first.name}",
            "Destination": "shop/db-0",
            "DestinationAddress": mapped,
        }

        async def is_watched() -> bool:
            found = json.loads(await http_get(first, "/policy/denied/cluster"))["Denials"]
            return any(denial.items() <= each.items() for each in found)

        await until(is_watched, "the other node shows the denial")

        shop.policy("all", podSelector={}, ingress=[{"from": [{"ipBlock": {"cidr": "::/0"}}]}])
        await until(lambda: reaches(other, mapped), "the block is allowed")
        assert not reaches(other, shop.addresses["db-0"])
        asked = f"/policy/explain?source=shop/other-{second.name}&port=icmp&destination="
        assert "IPv4 and IPv6 differ" in await http_get(second, f"{asked}shop/db-0")
        assert "shop/db-0, ICMP: allowed" in await http_get(second, f"{asked}{mapped}")

        resolver = shop.start(second, "dns", "dns", RESOLVER)
        cluster.api.collections[CLUSTER_POLICIES].put(ONLY_BY_NAME)
        await until(lambda: not reaches(other, mapped), "other destinations are denied")
        resolve(other, resolver, mapped)
        assert reaches(other, mapped)
        assert 'weft_policy_dns_packets_total{result="read"} 1' in await http_get(
            second, "/metrics"
        )

        async def is_warned() -> bool:
            lines = (await http_get(second, "/status")).splitlines()
            return any("can evade network policy" in each and old.name in each for each in lines)

        await until(is_warned, "the Node with Weave Net is named", poll_s=0.5)
