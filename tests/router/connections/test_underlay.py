"""Tests of the bridge MTU that ``--mtu auto`` chooses on hosts with IPv4, IPv6 or both."""

from __future__ import annotations

import subprocess

import pytest

from tests.native.namespace import in_new_netns
from weftnet.base.ip import Family
from weftnet.crypto.ciphers import Cipher
from weftnet.router.connections.underlay import UnderlayPath, overlay_mtu, uplinks

IPV4 = "addr add 192.0.2.1/24 dev up0"
IPV6 = "addr add 2001:db8::1/64 dev up0 nodad"


def device(name: str, kind: str, mtu: int = 1500) -> list[str]:
    peer = [f"link set {name}p up"] if kind == "veth" else []
    more = f" peer name {name}p" if peer else ""
    return [f"link add {name} mtu {mtu} up type {kind}{more}", *peer]


def bridge(name: str, port_kind: str) -> list[str]:
    """Return the commands for a bridge with an IPv4 address and one port."""
    port = [*device("port", port_kind), f"link set port master {name}"]
    return [*device(name, "bridge"), *port, f"addr add 172.17.0.1/16 dev {name}"]


#: As with BGP unnumbered (RFC 8950), the uplinks appear only as next hops.
UNNUMBERED = [
    *device("up1", "veth", 9000),
    "route add 0.0.0.0/0 nexthop via inet6 fe80::1 dev up0 nexthop via inet6 fe80::2 dev up1",
]
#: The commands that set up a host, its ``--host``, and the unencrypted MTU.
HOSTS = {
    "IPv6": ([IPV6], "", 1418),
    "both": ([IPV4, IPV6], "", 1438),
    "both, bound to IPv6": ([IPV4, IPV6], "2001:db8::1", 1418),
    "IPv4, and a narrow IPv6 tunnel": (
        [IPV4, *device("tun6", "veth", 1280), "addr add fd00::1/64 dev tun6 nodad"],
        "",
        1438,
    ),
    "IPv6 with jumbo frames, and links without addresses": (
        [IPV6, "link set up0 mtu 9000", *device("idle", "veth", 1400)],
        "",
        8918,
    ),
    "IPv6 with an unreachable route": ([IPV6, "route add unreachable 10.0.0.0/8"], "", 1418),
    "IPv6, exposed by IPv4": ([IPV6, *bridge("weave", "veth")], "", 1418),
    "IPv6 with Docker's bridge": ([IPV6, *bridge("docker0", "veth")], "", 1418),
    "IPv6, and IPv4 on a bridge to a LAN": ([IPV6, *bridge("br0", "vxlan id 1")], "", 1438),
    "IPv6, and an IPv4 gateway behind a bridge": (
        [IPV6, *bridge("br0", "veth"), "route add default via 172.17.0.2"],
        "",
        1438,
    ),
    "two uplinks with jumbo frames, and only a multipath route": (
        [*UNNUMBERED, "link set up0 mtu 9000"],
        "",
        8938,
    ),
    "a multipath route whose first uplink is narrower": (
        [*UNNUMBERED, "link set up0 mtu 1400"],
        "",
        1338,
    ),
    "IPv6 of the least MTU": ([IPV6, "link set up0 mtu 1280"], "", 1280),
}


@in_new_netns
@pytest.mark.parametrize("kind", HOSTS)
def test_the_family_of_the_underlay_decides(kind: str) -> None:
    commands, host, mtu = HOSTS[kind]
    script = "\n".join([*device("up0", "veth"), *commands])
    subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)
    assert overlay_mtu(uplinks(host, "weave"), Cipher.NONE) == mtu


@pytest.mark.parametrize(("cipher", "mtu"), [(Cipher.NONE, 1418), (Cipher.GCM, 1394)])
def test_the_path_that_leaves_least_decides(cipher: Cipher, mtu: int) -> None:
    paths = [UnderlayPath(Family.IPV4, 1490), UnderlayPath(Family.IPV6, 1500)]
    assert overlay_mtu(paths, cipher) == mtu
