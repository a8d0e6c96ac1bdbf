"""Tests of real mesh services on loopback: what their routers receive, and what they store.

:class:`FakeRouterLink` replaces the router, and sends the events that a router's forwarders would.
The tests in tests/netns use real routers.
"""

from __future__ import annotations

import re
import socket
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import anyio
import pytest

from tests.mesh.loopback import NOWHERE, free_port
from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    BroadcastRoute,
    ConnectionSpec,
    MessageReader,
    OverlayEstablished,
    OverlayFailed,
    OverlayMessage,
    RemoteAddress,
    RouterHello,
    Snapshot,
    SnapshotDelta,
    ToControl,
    decode_for_router,
    encode,
)
from weftnet.control.membership.mesh_options import parse_subnets
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.password import Password
from weftnet.control.router_link.link import LinkServer
from weftnet.control.router_link.link_core import (
    Action,
    Close,
    LinkCore,
    OverlayEvent,
    RouterJoined,
    Send,
)
from weftnet.mesh import outgoing
from weftnet.mesh.gossip import dns_wire
from weftnet.mesh.gossip.gossip import Blobs, GossipData, Surrogate
from weftnet.options.node import MembershipOptions
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio

HOST = "127.0.8.{}"
OFFER = "aes-256-gcm secretbox"


class FakeRouterLink(LinkServer):
    """A link with a router that is not there: it keeps what a router would have received."""

    def __init__(self, service: MeshService) -> None:
        super().__init__(
            service.data_plane.snapshot(), lambda _: None, service.data_plane.handle_router_message
        )
        self._service = service
        self._machine = LinkCore(service.data_plane.snapshot())
        self._reader = MessageReader()
        self._session = 0
        self.sent: list[OverlayMessage] = []
        self.connections: dict[bytes, ConnectionSpec] = {}
        self.snapshot = service.data_plane.snapshot()
        self.join(1)

    def join(self, instance: int) -> None:
        """Connect a router process to control."""
        self._session = self._machine.open()
        self.connections = {}
        self.say(RouterHello(SCHEMA_VERSION, 1, instance))

    def say(self, message: ToControl) -> None:
        self._do(self._machine.receive(self._session, encode(message)))

    def publish(self, state: Snapshot) -> bool:
        self._do(self._machine.replace(state))
        self.snapshot = self._machine.snapshot
        return True

    def send_overlay(self, message: OverlayMessage) -> None:
        self._do(self._machine.send_overlay(message))

    def _do(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Send(session, data) if session == self._session:
                    for body in self._reader.feed(data):
                        self._take(decode_for_router(body))
                case RouterJoined() | OverlayEvent():
                    self._service.data_plane.handle_router_message(action)
                case Close(fault=fault):
                    assert not fault, action

    def _take(self, message: object) -> None:
        match message:
            case Snapshot(connections=connections):
                self.connections = {each.peer: each for each in connections}
            case SnapshotDelta(connections=connections, connections_gone=gone):
                for name in gone:
                    del self.connections[name]
                self.connections |= {each.peer: each for each in connections}
            case OverlayMessage():
                assert any(each.conn == message.conn for each in self.connections.values())
                self.sent.append(message)


class MeshServiceWithFakeRouter:
    """A service with its state file and its router."""

    def __init__(
        self,
        number: int,
        port: int,
        directory: Path,
        password: bytes | None,
        ciphers: str,
        **more: object,
    ) -> None:
        self.name = PeerName.from_int(0xCE0000000000 + number)
        self.store = StateStore.open(f"{directory}/{number}-")
        settings = MembershipOptions(
            nickname=f"host{number}",
            host=HOST.format(number),
            port=port,
            no_fastdp=True,
            **more,  # type: ignore[arg-type]
        )
        self.service = MeshService(
            settings, self.name, Password(password), self.store, ciphers=ciphers
        )
        #: The number of targets at each change of the topology.
        self.targets: list[int] = []
        self.router = FakeRouterLink(self.service)
        self.service.data_plane.snapshot_changed.connect(self.router.publish)
        self.service.data_plane.overlay_message.connect(self.router.send_overlay)
        self.service.signals.topology_changed.connect(self.topology_changed)

    def topology_changed(self, gone: tuple[PeerName, ...]) -> None:
        self.targets.append(self.service.node.count_other_configured_peers())

    def to(self, other: MeshServiceWithFakeRouter) -> ConnectionSpec | None:
        return self.router.connections.get(other.name.octets)


class MeshServices:
    """Members by number, of one deployment."""

    def __init__(self, directory: Path, password: bytes | None) -> None:
        self.port = free_port(HOST)
        self._directory = directory
        self._password = password
        self._stack = AsyncExitStack()

    async def start(
        self,
        number: int,
        *peers: int,
        names: tuple[str, ...] = (),
        ciphers: str = OFFER,
        **more: object,
    ) -> MeshServiceWithFakeRouter:
        texts = (*(HOST.format(peer) for peer in peers), *names)
        member = MeshServiceWithFakeRouter(
            number, self.port, self._directory, self._password, ciphers, peers=texts, **more
        )
        self._stack.enter_context(member.store)
        tasks = await self._stack.enter_async_context(anyio.create_task_group())
        self._stack.callback(tasks.cancel_scope.cancel)
        await tasks.start(member.service.run)
        return member

    async def stop(self) -> None:
        await self._stack.aclose()


@asynccontextmanager
async def _mesh(directory: Path, password: bytes | None = None) -> AsyncIterator[MeshServices]:
    mesh = MeshServices(directory, password)
    try:
        yield mesh
    finally:
        await mesh.stop()


@pytest.mark.parametrize(
    ("offers", "cipher"),
    [
        ((OFFER, OFFER), "aes-256-gcm"),
        ((OFFER, "secretbox"), "secretbox"),
        (("", OFFER), "secretbox"),
    ],
)
async def test_both_ends_have_the_same_key_and_cipher(
    tmp_path: Path, offers: tuple[str, str], cipher: str
) -> None:
    async with _mesh(tmp_path, b"correct horse") as mesh:
        one = await mesh.start(1, ciphers=offers[0])
        two = await mesh.start(2, 1, ciphers=offers[1])
        await until(lambda: one.to(two) and two.to(one))
        here, there = one.to(two), two.to(one)
        assert here is not None
        assert there is not None
        assert (here.cipher, there.cipher) == (cipher, cipher)
        assert here.key == there.key
        assert len(here.key) == 32
        assert here.uid == there.uid
        assert (here.outbound, there.outbound) == (False, True)
        # datagrams leave from the address that the other end knows
        assert (here.source, there.source) == (HOST.format(1), HOST.format(2))
        # the dialer knows the other's address; the acceptor has to learn it
        assert (there.addr, there.port) == (HOST.format(1), mesh.port)
        assert (here.addr, here.port) == ("", 0)


async def test_control_forgets_a_key_once_the_router_has_renewed_it(tmp_path: Path) -> None:
    async with _mesh(tmp_path, b"correct horse") as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        await until(lambda: one.to(two))
        first = one.to(two)
        assert first.renews_keys
        one.router.say(OverlayEstablished(first.peer, first.conn))
        await until(lambda: one.to(two).established)
        assert one.to(two).key == first.key, "an older router hands over what control names"
        one.router.say(OverlayEstablished(first.peer, first.conn, key_renewed=True))
        await until(lambda: one.to(two).key != first.key)
        assert (one.to(two).conn, len(one.to(two).key)) == (first.conn, 32)


async def test_without_a_password_nothing_is_sealed(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        await until(lambda: one.to(two))
        assert one.to(two).key == b""  # type: ignore[union-attr]


@pytest.mark.parametrize("both", [False, True])
async def test_only_subnets_that_both_trust_are_unencrypted(tmp_path: Path, both: bool) -> None:
    trusted = "127.0.8.0/24"
    async with _mesh(tmp_path, b"correct horse") as mesh:
        one = await mesh.start(1, trusted_subnets=trusted)
        two = await mesh.start(2, 1, trusted_subnets=trusted if both else "")
        await until(lambda: one.to(two) and two.to(one))
        assert bool(one.to(two).key) is not both  # type: ignore[union-attr]


@pytest.mark.fake_clock
async def test_routes_appear_once_sleeve_is_established(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        await until(lambda: one.to(two) and two.to(one))
        for here, there in ((one, two), (two, one)):
            connection = here.to(there)
            assert connection is not None
            here.router.say(RemoteAddress(connection.peer, connection.conn, "192.0.2.9", 7))
            here.router.say(OverlayMessage(connection.peer, connection.conn, 1))
        for here, there in ((one, two), (two, one)):
            await until(lambda here=here, there=there: here.to(there).heard_us)  # type: ignore[misc]
            # a router that was down just then learns of it as well
            here.router.join(1)
            said = here.to(there)
            assert said is not None
            assert said.heard_us
            here.router.say(OverlayEstablished(there.name.octets, said.conn))
        await until(lambda: one.router.snapshot.unicast and two.router.snapshot.unicast)
        connection = one.to(two)
        assert connection is not None
        assert (connection.addr, connection.port) == ("192.0.2.9", 7)
        assert (connection.established, connection.acked) == (True, True)
        (route,) = one.router.snapshot.unicast
        assert (route.dst, route.via) == (two.name.octets, two.name.octets)
        one.router.say(OverlayFailed(connection.peer, connection.conn, "no heartbeat for 60 s"))
        await until(lambda: two.to(one) is None or two.to(one).conn != said.conn)  # type: ignore[union-attr]
        assert not [each for each in one.router.snapshot.unicast if not one.router.connections]


@pytest.mark.fake_clock
async def test_a_fresh_router_gets_new_keys(tmp_path: Path) -> None:
    async with _mesh(tmp_path, b"correct horse") as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        keys: set[bytes] = set()
        for instance in range(2, 4):
            await until(lambda: one.to(two) and two.to(one))
            connection = one.to(two)
            assert connection is not None
            assert connection.key not in keys
            keys.add(connection.key)
            one.router.join(instance)
            assert one.to(two) is None
        assert len(keys) == 2


@pytest.mark.fake_clock
async def test_established_unencrypted_connections_survive_a_router_restart(
    tmp_path: Path,
) -> None:
    async with _mesh(tmp_path) as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        await until(lambda: one.to(two))
        first = one.to(two)
        assert first is not None
        one.router.join(2)
        await until(lambda: one.to(two) and one.to(two).conn != first.conn)  # type: ignore[union-attr]
        second = one.to(two)
        assert second is not None
        one.router.say(OverlayMessage(second.peer, second.conn, 1))
        one.router.say(OverlayEstablished(second.peer, second.conn))
        await until(lambda: one.to(two) and one.to(two).established)  # type: ignore[union-attr]
        one.router.join(3)
        third = one.to(two)
        assert third is not None
        assert (third.conn, third.established, third.acked) == (second.conn, True, True)


async def test_a_name_that_is_taken_ends_the_start(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1)
        directory = tmp_path / "clone"
        clone = MeshServiceWithFakeRouter(
            1, mesh.port, directory, None, OFFER, peers=(HOST.format(1),)
        )
        clone.service.node._host = HOST.format(2)  # the same name on another host
        with pytest.raises(ExceptionGroup) as caught:
            await clone.service.run()
        (error,) = caught.value.exceptions
        assert isinstance(error, ConfigError)
        assert str(error).startswith(f"--name: another router at {HOST.format(1)}:{mesh.port}")
        assert clone.store.peers() == []
        assert not clone.store.crashed()
        clone.store.close()
        # the router that was there first goes on, and says so
        assert "has the name" in one.service.warnings()[0].text


async def test_peers_are_stored_as_in_weave_net(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, 2, 3)
        assert await one.service.connect([HOST.format(4)], replace=False) == []
        await one.service.forget([HOST.format(2)])
        edited = [HOST.format(3), HOST.format(4)]
        assert one.store.peers() == edited
    # it did not end in order: the edited peers win over those given
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, 2)
        assert list(one.service.node.configured_peers()) == edited
    # nor did this one; a peer that was not given before is new
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, 2, 5)
        assert list(one.service.node.configured_peers()) == [*edited, HOST.format(5)]
        await one.service.forget([HOST.format(5)])
        one.service.stopped()
    # it did, and resumes
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, resume=True)
        assert list(one.service.node.configured_peers()) == edited
        one.service.stopped()
    # stop and launch forgets them
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, 2)
        assert list(one.service.node.configured_peers()) == [HOST.format(2)]
        assert one.store.peers() == [HOST.format(2)]


async def test_its_own_address_is_no_peer_to_wait_for(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1)
        counts = one.targets
        counts.clear()
        assert await one.service.connect([HOST.format(1)], replace=False) == []
        assert counts == [1]
        await until(lambda: not counts[-1])


async def test_resume_takes_no_peers(tmp_path: Path) -> None:
    settings = MembershipOptions(nickname="n", peers=("x",), resume=True)
    with StateStore.open(f"{tmp_path}/") as store, pytest.raises(ConfigError, match="--resume: "):
        MeshService(settings, PeerName.from_int(1), Password(None), store)


async def test_a_nickname_that_others_refuse_is_refused_here(tmp_path: Path) -> None:
    with StateStore.open(f"{tmp_path}/") as store:
        settings = MembershipOptions(nickname="n" * 256)
        with pytest.raises(ConfigError, match=r"--nickname: it has 256 characters; .* at most 255"):
            MeshService(settings, PeerName.from_int(1), Password(None), store)


async def test_a_lone_node_has_an_empty_broadcast_route(tmp_path: Path) -> None:
    """A report shows that, as Weave Net's does, and not that there are no routes."""
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1)
        ours = BroadcastRoute(one.service.data_plane.snapshot().name, ())
        assert one.service.data_plane.snapshot().broadcast == (ours,)


async def test_connect_reports_each_refused_peer(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1)
        errors = await one.service.connect([NOWHERE, HOST.format(2), "x:99999"], replace=False)
        assert len(errors) == 2
        assert f'"{NOWHERE}" has no address' in errors[0]
        assert list(one.service.node.configured_peers()) == [HOST.format(2)]
        # all or nothing when it would throw others away
        assert await one.service.connect([NOWHERE], replace=True)
        assert one.store.peers() == [HOST.format(2)]
        assert await one.service.connect([HOST.format(3)], replace=True) == []
        assert one.store.peers() == [HOST.format(3)]


async def test_a_peer_that_does_not_resolve_ends_a_first_start_only(tmp_path: Path) -> None:
    member = MeshServiceWithFakeRouter(1, free_port(HOST), tmp_path, None, "", peers=(NOWHERE,))
    with pytest.raises(ConfigError, match=re.escape(f'peer "{NOWHERE}"')):
        await member.service.run()
    member.store.set_peers([NOWHERE, HOST.format(2)])
    member.store.begin_run((), member.store.peers())
    member.store.close()
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1)
        both = [NOWHERE, HOST.format(2)]
        assert list(one.service.node.configured_peers()) == both
        assert one.store.peers() == both


async def test_stored_neighbours_are_dialled_when_configured_peers_are_down(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one, two = await mesh.start(1), await mesh.start(2, 1)
        await until(lambda: one.to(two))
        link = one.to(two)
        assert link is not None
        one.router.say(OverlayEstablished(two.name.octets, link.conn))
        await until(lambda: one.store.neighbours() == {two.name: f"{HOST.format(2)}:{mesh.port}"})
        one.service.stopped()
        port = mesh.port
    async with _mesh(tmp_path) as mesh:
        mesh.port = port
        two = await mesh.start(2)
        one = await mesh.start(1, 9)  # nobody is there
        await until(lambda: one.to(two))
        warnings = one.service.warnings()
        assert any(
            f"peer {HOST.format(9)} has not responded since" in each.text for each in warnings
        )


async def test_a_resolver_outage_does_not_fail_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer: list[object] = []

    async def look_up(*_: object, **__: object) -> list[object]:
        if not answer:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return answer

    monkeypatch.setattr(anyio, "getaddrinfo", look_up)
    monkeypatch.setattr(outgoing, "LOOK_UP_AGAIN_S", 0.05)
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, names=("hub.example",))
        two = await mesh.start(2)
        assert one.store.peers() == ["hub.example"]
        answer.append((0, 0, 0, "", (HOST.format(2), 0)))
        await until(lambda: one.to(two))


class FakeNameChannel(Surrogate):
    """The DNS of a member that has it."""

    def __init__(self, *payloads: bytes) -> None:
        super().__init__()
        self._payloads = payloads
        self.received: list[bytes] = []

    def complete(self) -> GossipData | None:
        return Blobs(self._payloads) if self._payloads else None

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        self.received.append(data)
        return super().on_gossip(data, now)


async def test_a_new_neighbour_receives_relayed_dns_records(tmp_path: Path) -> None:
    async with _mesh(tmp_path) as mesh:
        one = await mesh.start(1, no_discovery=True)
        entry = dns_wire.Name("web.weave.local.", int(one.name), "c1", 1), dns_wire.State(0, 0)
        names = FakeNameChannel(dns_wire.encode(int(time.time()), [entry]))
        one.service.node.channel(dns_wire.CHANNEL, names)
        two = await mesh.start(2, 1, no_discovery=True)
        await until(lambda: one.to(two) and two.to(one))
        three = await mesh.start(3, no_discovery=True)
        received = FakeNameChannel()
        three.service.node.channel(dns_wire.CHANNEL, received)
        await three.service.connect([HOST.format(2)], replace=False)
        await until(lambda: received.received)  # periodic gossip would take longer
        assert dns_wire.decode(received.received[0])[1] == [entry]


@pytest.mark.parametrize("text", ["10.0.0.0", "x/8", "10.0.0.0/33", "10.0.0.0/8,,y"])
def test_bad_subnets(text: str) -> None:
    with pytest.raises(ConfigError, match="--trusted-subnets: "):
        parse_subnets(text)


def test_subnets_may_have_host_bits() -> None:
    assert [str(each) for each in parse_subnets(" 10.1.2.3/8, fd00::/8 ")] == [
        "10.0.0.0/8",
        "fd00::/8",
    ]


async def test_a_node_announces_what_the_preceding_release_looks_for(tmp_path: Path) -> None:
    member = MeshServiceWithFakeRouter(1, 0, tmp_path, None, OFFER)
    mesh = member.service.node
    assert {"WeftEcho", "WeftOverlap", "WeftUpdates"} <= dict(mesh.options.features).keys()
    own = mesh.own_info()
    assert {"WeftDetours", "WeftPing", "WeftSubnets", "WeftJoin"} <= set(own.features)
    assert {"WeftFloods", "WeftWithdrawals"} <= set(own.features)
    assert own.digests
    assert own.release
    member.store.close()


@pytest.mark.parametrize("password", [None, b"correct horse"])
async def test_versions_of_the_protocol_in_status(tmp_path: Path, password: bytes | None) -> None:
    member = MeshServiceWithFakeRouter(1, 0, tmp_path, password, OFFER)
    assert member.service.membership().protocol_min_version == 2
    member.store.close()
