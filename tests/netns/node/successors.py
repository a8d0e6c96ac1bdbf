"""Helpers that start a node in place of a running node or of a Weave Net router."""

from __future__ import annotations

from weftnet.lab.host import BRIDGE, Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import Process

RANGE = "10.40.0.0/16"
USED, EXPOSED = "10.40.0.2", "10.40.0.1"
#: As it calls the links of containers: by the id.
LINK = "vethwepl0123abc"
RULES = """
iptables -t nat -N WEAVE
iptables -t nat -A WEAVE -s 10.40.0.0/16 ! -d 10.40.0.0/16 -j MASQUERADE
iptables -t nat -A POSTROUTING -j WEAVE
iptables -N WEAVE-EXPOSE
iptables -A FORWARD -o weave -j WEAVE-EXPOSE
iptables -A FORWARD -i weave -o weave -j ACCEPT
iptables -A FORWARD -i eth0 -j ACCEPT
"""


async def weave_net_was_here(host: Host) -> None:
    """Make what Weave Net leaves: a bridge, a container on it, a pair of links, rules, a set."""
    (container,) = host.containers
    host.ip(f"link set {container.port} name {LINK}")
    container.port = LINK
    host.ip(
        f"link add {BRIDGE} address {host.peer_name} type bridge",
        f"link set {BRIDGE} mtu 65535 up",
        f"addr add {EXPOSED}/16 dev {BRIDGE}",
        "link add vethwe-bridge type veth peer name vethwe-pcap",
        f"link set vethwe-bridge master {BRIDGE} up",
        "link set vethwe-pcap up",
        f"link set {container.port} master {BRIDGE} up",
    )
    container.ip(f"addr add {USED}/16 dev {container.interface}")
    await host.run("sh", "-ec", RULES)


async def start(host: Host, *peers: str, adopt: bool = False) -> None:
    options = ["--ipalloc-range", RANGE, *(["--adopt"] if adopt else [])]
    await host.start_weft(*options, peers=peers, attach=False)


#: Time limit for the old node, which ends once the new control and the new router have started.
ENDED_S = 60.0
#: Reached are some hundredths; a machine that runs much else needs more.
GAP_S = 1.0


async def stand_by(lab: Lab, host: Host, *options: str) -> Process:
    """Start a second node on a host, with all other hosts as its peers."""
    peers = [other.address for other in lab.hosts if other is not host]
    return await host.stand_by(*options, peers=peers)
