"""Tests that updating the flow cache's devices from notifications equals a full update.

The tests use a real kernel.
"""

from __future__ import annotations

import random
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.containers.wires import make_bridge, new_netns
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync
from weftnet.linux import link_requests as req
from weftnet.linux import netlink, tc
from weftnet.linux.devices import index_of
from weftnet.linux.event_socket import EventSocket, route_events
from weftnet.linux.link_events import changes
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.native.fast import FastMaps
from weftnet.native.flows import FlowMaps
from weftnet.router.flow_cache import devices
from weftnet.router.flow_cache.changes import GROUPS, Changes

_FILTER = "ingress pref 1 u32 match u32 0 0"
_COMMANDS = (
    "ip link del {}",
    "ip link set {} nomaster",
    "ip link set {} master weave",
    "ip link set {} down",
    "ip link set {} up",
    "ip link set {} down name p9",
    "tc qdisc add dev {} clsact",
    "tc qdisc add dev {} ingress",
    "tc qdisc del dev {} parent ffff:fff1",
    "tc qdisc add dev {} root pfifo",
    "tc qdisc del dev {} root",
    f"tc filter add dev {{}} {_FILTER}",
    "tc filter del dev {} ingress",
)


class RealBridgeWithCache:
    """A bridge whose ports lead to one namespace, and the cache's devices on it."""

    def __init__(self, events: EventSocket, inside: Netns) -> None:
        self._events, self._inside = events, inside
        self.devices = devices.Devices(FlowMaps(FastMaps(), 6784), "weave", "vethwe-bridge", 6784)
        self.devices.update(Changes(everything=True), {}, polls=False)

    def add(self, name: str) -> None:
        with RouteSocket() as host:
            pair = req.Pair(name, name, index_of("weave"), self._inside.fileno(), 1376)
            if not host.batch([req.make_pair(pair)])[0].errno:
                host.one(tc.add_clsact(index_of(name), name))
                host.one(req.set_up(index_of(name), name))

    def follow(self) -> bool:
        """Apply the notifications, also those of our own changes; return whether any was lost."""
        was_lost = False
        while (found := Changes()).take(self._events):
            was_lost |= found.everything
            self.devices.update(found, None, polls=False)
        return was_lost

    def state(self) -> tuple[object, ...]:
        known = self.devices
        return known.refused_ports, known.hooked_ports, known.obstacle, dict(known._ingress)


@contextmanager
def host_with_cache(monkeypatch: pytest.MonkeyPatch) -> Iterator[RealBridgeWithCache]:
    monkeypatch.setattr(devices, "NEW_PORT_WAIT_S", 0.0)
    make_bridge()
    with EventSocket(socket.NETLINK_ROUTE, GROUPS) as events, new_netns() as inside:
        host = RealBridgeWithCache(events, inside)
        yield host
        host.devices.detach_all(to_successor=True)


@pytest.mark.parametrize("seed", range(2))
@in_new_netns
def test_a_full_update_changes_nothing(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, refusals = random.Random(seed), set()
    with host_with_cache(monkeypatch) as host:
        for _ in range(100):
            for _ in range(rng.randint(1, 3)):
                command = rng.choice(_COMMANDS)
                if rng.random() < 0.2:
                    host.add(f"p{rng.randrange(3)}")
                else:
                    names = ("p0", "p1", "p2", "p9", *(["weave"] if "tc " in command else []))
                    argv = command.format(rng.choice(names)).split()
                    subprocess.run(argv, check=False, capture_output=True)
            assert not host.follow()
            before = host.state()
            host.devices.update(Changes(everything=True), None, polls=True)
            assert host.state() == before
            refusals |= {text.partition(" ")[2] for text in host.devices.refused_ports.values()}
    assert refusals >= {"has the qdisc pfifo", "has a tc filter u32 of another program"}


@in_new_netns
def test_a_port_costs_the_same_with_many_others(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[object] = []
    split = netlink.split

    def counting(datagram: bytes) -> list[tuple[int, int, int, bytes]]:
        received.extend(found := list(split(datagram)))
        return found

    def count_messages(host: RealBridgeWithCache) -> int:
        received.clear()
        host.add("new")
        host.follow()
        assert "new" in host.devices.hooked_ports
        subprocess.run(["ip", "link", "del", "new"], check=True)
        host.follow()
        assert "new" not in host.devices.hooked_ports
        return len(received)

    monkeypatch.setattr(netlink, "split", counting)
    with host_with_cache(monkeypatch) as host:
        host.add("p0")
        host.follow()
        with_one = count_messages(host)
        for number in range(1, 100):
            host.add(f"p{number}")
        assert host.follow(), "so many notifications overflow the socket"
        assert len(host.devices.hooked_ports) == 100
        assert with_one > 0
        # the kernel notifies of the other ports' carriers up to a second later
        until_sync(lambda: count_messages(host) <= with_one, "a port takes no more messages")


@in_new_netns
def test_watchers_of_routes_ignore_containers_ports() -> None:
    make_bridge()
    with route_events(GROUPS) as events, new_netns() as inside, RouteSocket() as host:
        for name in ("vethwepl1", "vethwe-other", "other"):
            host.one(req.make_pair(req.Pair(name, name, index_of("weave"), inside.fileno(), 1376)))
            host.one(req.delete_link(index_of(name), name))
        assert {each.name for each in changes(events.take()[0])} - {"weave"} == {
            "vethwe-other",
            "other",
        }
