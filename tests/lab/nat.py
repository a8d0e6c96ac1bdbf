"""NAT routers between a lab's hosts and its switch. The switch then acts as an internet router.

::

    h2 ──┐ 192.168.n.0/24                  198.51.100.4n/30
    h3 ──┴─ lan0 [NAT n] wan0 ══ natn [switch] sw0 ── h1, with its usual address

The switch is one routed hop between two NATs. That matters for NAT traversal: a datagram with a TTL
of 2 must expire at the switch, before it reaches the other NAT.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from weftnet.lab import plan
from weftnet.lab.host import Host
from weftnet.lab.lab import SWITCH, Lab
from weftnet.lab.node import Node

_GATEWAY: Final = plan.underlay_address(254)


async def put_behind_nat(
    lab: Lab, hosts: Sequence[Host], *, random_ports: bool = False, drops_strangers: bool = True
) -> Node:
    """Move hosts into a LAN behind a new NAT, before their nodes start; return the NAT.

    If ``drops_strangers`` is False, an unsolicited datagram from outside reaches the NAT's own IP
    stack. Its conntrack entry then occupies the port, so the NAT cannot use it for that sender.
    """
    number = hosts[0].index
    nat, switch = lab.new_node(f"nat{number}"), lab.switch
    for node in (nat, switch):
        node.sysctl({"net/ipv4/ip_forward": 1})
    inside, upstream = f"192.168.{number}.254", f"198.51.100.{4 * number + 1}"
    switch.ip(
        f"addr replace {_GATEWAY}/{plan.UNDERLAY_PREFIX_LEN} dev {SWITCH}",
        f"link add nat{number} up type veth peer name wan0 netns {nat.namespace.net_path}",
        f"addr add {upstream}/30 dev nat{number}",
        *(f"link set {host.port} netns {nat.namespace.net_path}" for host in hosts),
    )
    nat.ip(
        "link add lan0 up type bridge",
        *(f"link set {host.port} master lan0 up" for host in hosts),
        f"addr add {inside}/24 dev lan0",
        f"addr add {public_address(hosts[0])}/30 dev wan0",
        "link set wan0 up",
        f"route add default via {upstream}",
    )
    for host in lab.hosts:
        if host in hosts:
            host.address = f"192.168.{number}.{host.index}"
            host.ip(
                f"addr flush dev {host.uplink}", f"addr add {host.address}/24 dev {host.uplink}"
            )
            host.ip(f"route replace default via {inside}")
        elif host.address == plan.underlay_address(host.index):
            host.ip(f"route replace default via {_GATEWAY}")
    how = "fully-random" if random_ports else ""
    out = f"chain out {{ type nat hook postrouting priority 100; oifname wan0 masquerade {how}; }}"
    verdict = "drop" if drops_strangers else "accept"
    into = f"chain in {{ type filter hook input priority 0; iifname wan0 ct state new {verdict}; }}"
    await nat.run("nft", f"table ip nat {{ {out}; {into}; }}")
    return nat


def public_address(first: Host) -> str:
    """Return the public address of a NAT; ``first`` is the first host that was put behind it."""
    return f"198.51.100.{4 * first.index + 2}"
