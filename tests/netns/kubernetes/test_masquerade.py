"""Tests of pods that keep their addresses towards a database, and of commands that pods refuse."""

from __future__ import annotations

import socket
from functools import partial
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.kubernetes.workloads import open_shop, reaches
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.lab.host import Host
from weftnet.lab.process import CommandError
from weftnet.linux.netns import Netns

pytestmark = netns()

PREFIX = "fd00:32::/56"
#: The database's addresses in NO_MASQ_CIDRS, and one that is not listed.
LISTED, OTHER = ("198.51.100.7", "2001:db8:7::7"), "198.51.100.200"
#: What kube-proxy does in iptables mode.
_INVALID = "chain forward { type filter hook forward priority 0; ct state invalid drop; }"


def _socket(place: Pod | Host, address: str, kind: socket.SocketKind) -> socket.socket:
    make = partial(socket.socket, Family.of(address).af, kind)
    if isinstance(place, Host):
        made = place.call(make)
    else:
        with Netns.open(place.netns) as namespace:
            made = namespace.run(make)
    made.settimeout(2.0)
    made.bind((address, 0))
    return made


def _seen(client: Pod | Host, source: str, server: Pod | Host, target: str) -> str:
    """Exchange data by TCP and UDP; return the client's address at the server, or "" if none."""
    with (
        _socket(server, target, socket.SOCK_STREAM) as listener,
        _socket(client, source, socket.SOCK_STREAM) as caller,
        _socket(server, target, socket.SOCK_DGRAM) as responder,
        _socket(client, source, socket.SOCK_DGRAM) as sender,
    ):
        listener.listen()
        if caller.connect_ex(listener.getsockname()):
            return ""
        accepted, (seen, *_) = listener.accept()
        with accepted:
            accepted.settimeout(5.0)
            for one, other in 2 * ((caller, accepted), (accepted, caller)):
                one.send(b"x")
                assert other.recv(1) == b"x"
        sender.connect(responder.getsockname())
        sender.send(b"x")
        responder.sendto(*responder.recvfrom(1))
        assert sender.recv(1) == b"x"
        return str(seen)


async def test_listed_destinations_see_the_addresses_of_pods(tmp_path: Path) -> None:
    """The database routes all pods through the first Node, so the second's replies go that way."""
    environ = {"NO_MASQ_CIDRS": "198.51.100.0/25, 2001:db8:7::/64", "IPALLOC_RANGE6": PREFIX}
    async with open_shop(tmp_path, spare=1, **environ) as (cluster, shop, first, second):
        database = cluster.lab.hosts[2]
        for number, host in enumerate(cluster.lab.hosts, 1):
            host.sysctl({f"net/ipv6/conf/{each}/disable_ipv6": 0 for each in ("lo", "eth0")})
            host.ip(f"addr add 2001:db8:1::{number}/64 dev eth0 nodad")
        database.ip(*(f"addr add {each} dev lo" for each in (*LISTED, OTHER)))
        database.ip(f"route add 10.32.0.0/12 via {first.address}")
        database.ip(f"route add {PREFIX} via 2001:db8:1::1")
        blocks = [{"ipBlock": {"cidr": each}} for each in (f"{LISTED[0]}/32", f"{LISTED[1]}/128")]
        web = {"matchLabels": {"app": "web"}}
        shop.policy("web", podSelector=web, policyTypes=["Ingress"], ingress=[{"from": blocks}])
        for host in (first, second):
            host.sysctl({"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
            host.ip(f"route add 198.51.100.0/24 via {database.address}")
            host.ip("route add 2001:db8:7::/64 via 2001:db8:1::3")
            await host.run("nft", f"table inet proxy {{ {_INVALID}; }}")

        for host in (first, second):
            names = f"web-{host.name}", f"other-{host.name}"
            pod, closed = (shop.start(host, name, name.partition("-")[0]) for name in names)
            for outside, inside in zip(LISTED, (shop.addresses, shop.addresses6), strict=True):
                own, denied = (inside[name] for name in names)
                await until(partial(reaches, pod, outside), "a reply")
                assert _seen(pod, own, database, outside) == own
                assert _seen(database, outside, pod, own) == outside
                assert _seen(closed, denied, database, outside) == denied
                assert not _seen(database, outside, closed, denied)
            assert _seen(pod, shop.addresses[names[0]], database, OTHER) == host.address

        await _check_refusals(first)


async def _check_refusals(host: Host) -> None:
    """Check that only those changes are refused that the pod's next start would undo."""
    before = await host.ask_weft("expose")
    for command, variable in (
        ("expose --without-masquerade", "NO_MASQ_CIDRS"),
        ("expose --outbound-only", "NO_MASQ_CIDRS"),
        ("hide", "WEAVE_EXPOSE_IP"),
        (f"hide {before.split()[0]}/12", "WEAVE_EXPOSE_IP"),
        (f"hide {before.split()[1]}/108", "WEAVE_EXPOSE_IP"),
        ("connect 198.51.100.7", "KUBE_PEERS"),
        ("forget 198.51.100.7", "KUBE_PEERS"),
    ):
        with pytest.raises(CommandError, match=f"nothing was changed; .*{variable}"):
            await host.ask_weft(*command.split())
    for command in ("expose", "hide"):
        assert "10.32.9.9" in await host.ask_weft(command, "ip:10.32.9.9/12")
    assert await host.ask_weft("expose") == before
