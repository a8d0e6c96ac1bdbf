"""A benchmark of TCP over IPv6, compared with kernel VXLAN over IPv6 and with TCP over IPv4.

Each network has its own two hosts, and only one network has traffic at a time. The nodes have their
default MTU, so the result includes the cost of IPv6's longer headers. Kernel VXLAN gets the same
MTU as the IPv6 network.
"""

from __future__ import annotations

from typing import Final

from bench.figures import Figures, Rounds, at_least
from bench.system import load, paths
from bench.system.load import LoadError, Pair
from bench.system.run import Settings
from weftnet.lab import plan, preflight
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

#: For each network the family of its underlay, and its cipher; None: without a password.
_NETWORKS: Final = {
    "clear": ("ipv4", None),
    "gcm": ("ipv4", "aes-256-gcm"),
    "underlay6": ("ipv6", None),
}
_PASSWORD: Final = "a benchmark's password"


async def _start(lab: Lab, name: str, first: Host, second: Host) -> list[Pair]:
    cipher = _NETWORKS[name][1]
    ends = []
    for host, peers in ((first, []), (second, [first.address])):
        await host.start_weft(
            f"--ipalloc-range6={plan.RANGE6}",
            f"--ipalloc-init=seed={first.peer_name},{second.peer_name}",
            peers=peers,
            password=_PASSWORD if cipher else None,
            cipher=cipher,
        )
    await second.wait_established(1)
    for host in (first, second):
        ends.append(lab.new_guest(host, f"c{host.index}"))
        await ends[-1].attach()
    return [Pair(name, *ends), Pair(f"{name}-tcp6", *ends, ipv6=True)]


def _reference(lab: Lab, ours: Pair) -> list[Pair]:
    ends = lab.vxlan_pair(ours.client.mtu(ours.client.interface))
    for end in ends:
        paths.pass_iptables(end.host, "vxlan")
    return [Pair("vxlan6", *ends), Pair("vxlan6-tcp6", *ends, ipv6=True)]


async def measure(settings: Settings) -> Figures:
    """Build the lab, measure all variants, and remove the lab.

    Raises:
        WeftError: something in the lab does not work.
    """
    tcp: Rounds = {}  # by the name of a network, with "-tcp6" if the containers use IPv6
    underlay = ["ipv6"] * 2 + [family for family, _ in _NETWORKS.values() for _ in range(2)]
    async with Lab(len(underlay), containers=0, underlay=underlay) as lab:
        await paths.track_connections(lab.hosts)
        networks = list(zip(_NETWORKS, lab.hosts[2::2], lab.hosts[3::2], strict=True))
        pairs = [pair for each in networks for pair in await _start(lab, *each)]
        pairs += _reference(lab, next(each for each in pairs if each.variant == "underlay6"))
        for pair in pairs:
            await load.warm_up(pair, settings.turn_mb)
        for name, _, second in networks:
            (connection,) = await second.connections()
            if (connection["Overlay"] == "fastdp") == bool(_NETWORKS[name][1]):
                raise LoadError(f"{name}: the frames take the overlay {connection['Overlay']}")
        for number in range(settings.rounds):
            print(f"  families, round {number + 1} of {settings.rounds}", flush=True)
            turn = load.rotated(pairs, number)
            gbps = await load.tcp_in_turns(
                turn, streams=1, seconds=settings.tcp_s, turn_mb=settings.turn_mb
            )
            load.add_round(tcp, gbps)
    figures, target = Figures(), at_least(0.9)
    text = "TCP by IPv6 over IPv6 ÷ kernel VXLAN over IPv6"
    figures.ratio("all6_over_vxlan6", tcp["underlay6-tcp6"], tcp["vxlan6-tcp6"], text, target)
    text = "TCP by IPv4 over IPv6 ÷ kernel VXLAN over IPv6"
    figures.ratio("underlay6_over_vxlan6", tcp["underlay6"], tcp["vxlan6"], text, target)
    figures.ratio("tcp6_over_tcp4", tcp["clear-tcp6"], tcp["clear"], "TCP by IPv6 ÷ by IPv4")
    text = "TCP by IPv6 ÷ by IPv4, AES-256-GCM"
    figures.ratio("gcm_tcp6_over_tcp4", tcp["gcm-tcp6"], tcp["gcm"], text, target)
    text = "TCP over an IPv6 underlay ÷ over an IPv4 one"
    figures.ratio("underlay6_over_underlay4", tcp["underlay6"], tcp["clear"], text)
    text = "TCP by IPv6 over IPv6 ÷ by IPv4 over IPv4"
    figures.ratio("all6_over_all4", tcp["underlay6-tcp6"], tcp["clear"], text)
    return figures


async def run() -> Figures:
    """Measure with the default settings.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: as :func:`measure`.
    """
    preflight.check((*preflight.ALWAYS, "iperf3", "nft"))
    return await measure(Settings.from_environment())
