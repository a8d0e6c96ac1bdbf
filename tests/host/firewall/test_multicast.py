"""Tests of the multicast rules: with br_netfilter, in a saved ruleset, and after an upgrade."""

from __future__ import annotations

import json
import socket
from ipaddress import ip_interface

from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed, HostRules

RULES = HostRules(
    exposed=tuple(Exposed(ip_interface(each)) for each in ("10.32.0.1/12", "fd00:32::a20:1/108")),
    has_prefix=True,
    port_security=True,
    joined=("docker0",),
    uplinks=("eth1",),
    ports={
        f"vethwepl{n}": Port("", (ip_interface(f"10.32.{n}.2/24"), ip_interface(f"fd0{n}::2/64")))
        for n in (1, 2)
    },
)
#: The lowest priority that br_netfilter has in any kernel.
BR_NETFILTER = -1
CONTAINER = """
ip link add weave up type bridge mcast_snooping 0
ip link add vethwepl1 up master weave type veth peer name c1
bridge link set dev vethwepl1 hairpin on
ip link set c1 up
ip address add fd01::2/64 dev c1 nodad
"""


@in_netns
async def test_all_bridge_chains_run_before_br_netfilter() -> None:
    await Firewall(RULES).reconcile()
    listing = json.loads(sh("nft -j list chains bridge"))["nftables"]
    hooked = [each["chain"] for each in listing if "prio" in each.get("chain", ())]
    assert {"forward", "output", "echoes"} < {each["name"] for each in hooked}
    assert [each["name"] for each in hooked if each["prio"] >= BR_NETFILTER] == []


@in_netns
async def test_saved_rules_load_without_the_interfaces() -> None:
    sh(CONTAINER)
    await Firewall(RULES).reconcile()
    await until(lambda: sh("ip -6 route show table local ff00::/8 dev c1"), "the link is up")
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender:
        sender.bind(("fd01::2", 0))

        def is_recorded() -> bool:
            sender.sendto(b"x", ("ff02::1", 9, 0, socket.if_nametoindex("c1")))
            return "vethwepl1" in sh("nft list set bridge weave multicast-senders")

        await until(is_recorded, "the sender's port is in the set")
    sh("nft list ruleset | unshare --net nft -f -")
