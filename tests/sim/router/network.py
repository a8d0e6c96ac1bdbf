"""Harness that sends frames through real data paths, with routes from the simulated mesh.

Each router applies its control's updates after a delay, and each link has a delay too. No two
routers therefore change their routes at the same time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

from msgspec.structs import replace

from tests.native.batch_content import injects_of, messages_of, put_captured, put_datagram
from tests.native.world import BROADCAST, frame_of
from tests.router.fakes import apply, new_table
from tests.sim.mesh.net import PORT, SimulatedMesh, ip_of
from tests.sim.mesh.thin import start
from weftnet.contract.ipc import PathAddress, PathVerdicts, Snapshot
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.control.paths.keeper import CHECK_S, PathKeeper
from weftnet.mesh import events
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath

_LAG_MAX_S = 0.15
_INTERVAL_S = 0.05
_NOW_S = 5000


class RouterOfSimulatedHost:
    """The router of one host, which outlives its controls."""

    def __init__(
        self, net: SimulatedMesh, responds: Callable[[RouterOfSimulatedHost, bytes], bool]
    ) -> None:
        self.datapath = Datapath()
        self._responds = partial(responds, self)
        self.table = new_table(self.datapath, self._responds)
        self.lag_s = net.rng.uniform(0, _LAG_MAX_S)
        self.delay_s = net.rng.uniform(0.001, 0.01)
        self._net = net
        self._reported: set[bytes] = set()

    def update(self, snapshot: Snapshot) -> None:
        # in place of the heartbeats from which a router learns addresses
        connections = tuple(
            replace(each, addr=ip_of(each.peer[-1]), port=PORT) for each in snapshot.connections
        )
        self._set_clock()
        apply(self.table, replace(snapshot, connections=connections), self._net.now)

    def report(self, keeper: PathKeeper) -> None:
        """Give a keeper the persistent connections, in place of any earlier ones."""
        persistent = self.table.behind_persistent()
        for name in self._reported - persistent.keys():
            keeper.note(PathAddress(name))
        self._reported = set(persistent)
        for name, behind in persistent.items():
            grant = self.table.applied.connections[name].grant
            usable = self._responds(name)
            keeper.note(PathAddress(name, ip_of(name[-1]), PORT, grant, usable, True, behind))

    def apply_verdicts(self, verdicts: PathVerdicts) -> None:
        self.table.retention.held = verdicts.held
        for name in verdicts.ended:
            self.table.retention.limit(name)
        self.table.swap(self.table.plan_expiry(self._net.now))

    def _set_clock(self) -> None:
        lib.wn_floods_set_clock(self.datapath.c, int((_NOW_S + self._net.now) * 1000))

    def expire(self) -> None:
        self._set_clock()
        if self.table.deadline is not None and self.table.deadline <= self._net.now:
            self.table.swap(self.table.plan_expiry(self._net.now))


class RoutersOnSimulatedMesh:
    """Hosts with a control and a router each. Host ``n`` has the container ``n``."""

    def __init__(self, seed: int, **options: Any) -> None:
        self.net = SimulatedMesh(seed)
        self.routers: dict[int, RouterOfSimulatedHost] = {}
        self.keepers: dict[int, PathKeeper] = {}
        self._options = options
        self._batch = Batch()
        self._numbers = count(1)
        self._delivered: Counter[tuple[int, bytes]] = Counter()

    def start(self, number: int, *peers: int) -> None:
        """Start a control, and a router unless the host has one."""
        net = self.net
        router = self.routers[number] = self.routers.get(number) or RouterOfSimulatedHost(
            net, self._responds
        )
        options = {"first_conn": next(self._numbers) << 16}
        host = start(net, number, *peers, **options, **self._options)
        links = MeshLinks(host.mesh, "")
        router.update(links.take_snapshot())
        router.apply_verdicts(PathVerdicts())
        links.young = False
        keeper = self.keepers[number] = PathKeeper(
            host.mesh, lambda _: True, set, router.apply_verdicts
        )
        host.on_event = partial(self._handle, links, router)

        def check() -> None:
            if self.keepers.get(number) is keeper:
                router.report(keeper)
                keeper.directory_changed()
                keeper.check()
                net.later(CHECK_S / 2, check)

        if host.mesh.own_info() is None:
            host.mesh.describe()
        check()

    def _responds(self, router: RouterOfSimulatedHost, name: bytes) -> bool:
        other = self.routers.get(name[-1])
        return other is not None and other.table.neighbour(router.table.name) is not None

    def stop_control(self, number: int) -> None:
        del self.keepers[number]
        if (router := self.routers.get(number)) is not None:
            router.apply_verdicts(PathVerdicts(held=router.table.absent))
        self.net.stop(self.net.hosts[number])

    def stop(self, number: int) -> None:
        """Stop a node in good order."""
        self.net.run(self.net.hosts[number].mesh.drain())
        del self.routers[number]
        self.net.run(0.1)
        self.stop_control(number)

    def busiest_relay(self) -> int:
        routes = (route for each in self.routers.values() for route in each.table.applied.unicast)
        return Counter(each.via[-1] for each in routes if each.via != each.dst).most_common(1)[0][0]

    @contextmanager
    def hitless(self, numbers: set[int]) -> Iterator[None]:
        """Check that broadcast and unicast between these hosts arrive once during the block."""
        for number in numbers:
            self._send(number, frame_of(number, BROADCAST))
        self.net.run(0.2)
        expected: list[tuple[int, bytes, float]] = []
        began, is_running = self.net.now, True

        def send_all() -> None:
            if not is_running:
                return
            payload, at = next(self._numbers).to_bytes(4), round(self.net.now - began, 2)
            for src in numbers:
                others = numbers - {src}
                frames = {dst: frame_of(src, dst, payload) for dst in others}
                flood = frame_of(src, BROADCAST, payload)
                self._send(src, flood, *frames.values())
                expected.extend((dst, each, at) for dst in others for each in (flood, frames[dst]))
            self.net.later(_INTERVAL_S, send_all)

        send_all()
        yield
        is_running = False
        self.net.run(1)
        wrong = [
            f"{at} s: {frame[11]} to {dst}{' flooded' * (frame[0] & 1)}: {copies} copies"
            for dst, frame, at in expected
            if (copies := self._delivered[dst, frame]) != 1
        ]
        assert not wrong, (len(wrong), wrong[:4], wrong[-1])

    def _handle(self, links: MeshLinks, router: RouterOfSimulatedHost, event: events.Event) -> None:
        match event:
            case events.ConnectionAdded():
                links.added(event)
            case events.ConnectionGone():
                links.gone(event)
            case events.RoutesChanged():
                links.routes_changed()
            case events.PeersGone():
                pass
            case _:
                return
        self.net.later(0, self._publish, links, router)

    def _publish(self, links: MeshLinks, router: RouterOfSimulatedHost) -> None:
        self.net.later(router.lag_s, router.update, links.take_snapshot())

    def _send(self, number: int, *frames: bytes) -> None:
        router, batch = self.routers[number], self._batch
        router.expire()
        batch.reset()
        for frame in frames:
            put_captured(batch, frame)
        lib.wn_lookup(router.datapath.c, batch.c, _NOW_S)
        self._forward(number)

    def _receive(self, number: int, sender: int, data: bytes) -> None:
        if (router := self.routers.get(number)) is None:
            return
        router.expire()
        batch = self._batch
        batch.reset()
        put_datagram(batch, data, ip_of(sender))
        lib.wn_decap(router.datapath.c, batch.c, _NOW_S)
        lib.wn_coalesce(router.datapath.c, batch.c, 0)
        self._delivered.update((number, frame) for _, frame in injects_of(batch))
        self._forward(number)

    def _forward(self, number: int) -> None:
        router = self.routers[number]
        if not lib.wn_encap(router.datapath.c, self._batch.c, _NOW_S):
            return
        for message in messages_of(self._batch):
            name = router.table.neighbour_of_forwarder(message.forwarder)
            assert name is not None
            for data in message.datagrams:
                self.net.later(router.delay_s, self._receive, name[-1], number, data)
