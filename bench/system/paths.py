"""The network paths that the system benchmark compares: their hosts and their packet filters.

The reference paths (raw veth and kernel VXLAN) have the first two hosts to themselves, so that no
rule or BPF program of a node slows them. Each variant of Weftnet has two further hosts.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from bench.system.load import Pair
from weftnet.lab import plan
from weftnet.lab.container import Container
from weftnet.lab.host import BRIDGE, Host
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node

CONTAINER_MTU: Final = 1410
#: The variants without weft, and the names of their bridges.
REFERENCES: Final = ("raw", "vxlan")
#: Options of the nodes in weft's meshes, in which the kernel (with the flow cache and without),
#: the workers or the anyio pipeline forward the frames.
MESHES: Final[dict[str, tuple[str, ...]]] = {
    "weft": (),
    "uncached": ("--no-flow-cache",),
    "sleeve": ("--no-fastdp",),
    "pipeline": ("--loops", "none"),
}
VARIANTS: Final = (*REFERENCES, *MESHES)
#: The variants that differ only in the flow cache.
CACHE_VARIANTS: Final = ("weft", "uncached")
HOSTS: Final = 2 + 2 * len(MESHES)

#: The kernel tracks connections only where a rule needs it, as those of Docker and kube-proxy do.
_TRACKING: Final = """\
table {} bench {{
    chain forward {{ type filter hook forward priority 0; ct state established accept; }}
}}
"""


def hosts(lab: Lab, variant: str) -> list[Host]:
    """Return the client's and the server's host of a variant."""
    first = 0 if variant in REFERENCES else 2 + 2 * list(MESHES).index(variant)
    return lab.hosts[first : first + 2]


def pass_iptables(host: Node, bridge: str) -> None:
    """Let a reference's bridged frames pass iptables, as the node does for its own bridge."""
    host.ip(f"link set {bridge} type bridge nf_call_iptables 1 nf_call_ip6tables 1")


async def track_connections(trackers: Iterable[Host]) -> None:
    """Switch on connection tracking on these hosts, in both families."""
    rules = "".join(map(_TRACKING.format, ("ip", "ip6")))
    for host in trackers:
        await host.run("nft", "-f", "-", stdin=rules.encode())


async def start(lab: Lab) -> None:
    """Switch on connection tracking on all hosts, and start a network for each of ``MESHES``.

    Raises:
        WeftError: a node does not start, or does not connect.
    """
    await track_connections(lab.hosts)
    for variant, options in MESHES.items():
        first, second = hosts(lab, variant)
        await first.start_weft(*options, mtu=CONTAINER_MTU, peers=[])
        await second.start_weft(*options, mtu=CONTAINER_MTU, peers=[first.address])
        await second.wait_established(1)


def between_hosts(lab: Lab) -> dict[str, Pair]:
    """Create the references; return for each variant two containers on different hosts."""
    pairs = {
        "raw": Pair("raw", *lab.raw_pair(CONTAINER_MTU)),
        "vxlan": Pair("vxlan", *lab.vxlan_pair(CONTAINER_MTU)),
    }
    for name in REFERENCES:
        for host in hosts(lab, name):
            pass_iptables(host, name)
    for name in MESHES:
        first, second = hosts(lab, name)
        pairs[name] = Pair(name, first.containers[0], second.containers[0])
    return pairs


def on_one_host(lab: Lab) -> list[Pair]:
    """Create two containers of one host on a plain bridge, and on Weftnet's in both variants."""
    plain = lab.hosts[0]
    plain.ip("link add plain up type bridge")
    pass_iptables(plain, "plain")
    bridges = {"bridge": (plain, "plain")}
    bridges |= {name: (hosts(lab, name)[0], BRIDGE) for name in CACHE_VARIANTS}
    return [
        Pair(name, add_container(lab, host, bridge, 2), add_container(lab, host, bridge, 3))
        for name, (host, bridge) in bridges.items()
    ]


def add_container(lab: Lab, host: Host, bridge: str, number: int) -> Container:
    """Create a container of a host on one of its bridges."""
    container = lab.new_container(
        host,
        f"c{host.index}.{number}",
        mac=plan.container_mac(host.index, number),
        ipv4=f"{plan.container_address(host.index, number)}/{plan.OVERLAY_PREFIX_LEN}",
        ipv6=f"{plan.container_address6(host.index, number)}/{plan.OVERLAY6_PREFIX_LEN}",
    )
    container.set_mtu(CONTAINER_MTU)
    host.ip(f"link set {container.port} master {bridge} up")
    return container
