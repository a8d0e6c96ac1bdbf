"""Tests of mesh nodes that connect over real sockets on loopback."""

from __future__ import annotations

import re
import socket
from contextlib import ExitStack

import anyio
import anyio.lowlevel
import pytest
from anyio.abc import SocketStream

from tests.mesh.loopback import HOST, NOWHERE, RecordingMeshNode, running_nodes
from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.mesh import events, lookup
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.intro import Intro, encode_header
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.listener import SEGMENT_LEN
from weftnet.mesh.lookup import resolve

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("password", [None, b"a password"])
async def test_three_nodes_from_one_target(password: bytes | None) -> None:
    async with running_nodes(3, password) as nodes:
        for recorder in nodes[1:]:
            assert await recorder.node.connect([HOST.format(1)]) == []
        await until(lambda: all(recorder.established() == 2 for recorder in nodes))
        await until(lambda: all(len(r.node.routes.frame_routes()) == 3 for r in nodes))
        (first, *_) = [e for e in nodes[0].seen if isinstance(e, events.ConnectionAdded)]
        assert first.encrypted == (password is not None)


async def test_a_node_that_stops_is_forgotten() -> None:
    async with running_nodes(2) as nodes:
        other = RecordingMeshNode(3, nodes[0].node.port, None)
        async with anyio.create_task_group() as tasks:
            await tasks.start(other.node.run)
            await other.node.connect([HOST.format(1)])
            await nodes[1].node.connect([HOST.format(1)])
            await until(lambda: nodes[0].established() == 2)
            tasks.cancel_scope.cancel()
        await until(lambda: len(nodes[0].node.peers) == 2)
        await until(lambda: any(isinstance(e, events.PeersGone) for e in nodes[0].seen))


async def _read_to_the_end(stream: SocketStream) -> bytes:
    received = b""
    with anyio.fail_after(5):
        try:
            while True:
                received += await stream.receive()
        except anyio.EndOfStream, anyio.BrokenResourceError:
            return received


async def test_noise_is_refused_and_the_node_lives() -> None:
    async with running_nodes(2) as nodes:
        port = nodes[0].node.port
        for noise in (b"GET / HTTP/1.1\r\n\r\n", b"weave\2\2\0\xff\xff\xff\xff", b""):
            stream = await anyio.connect_tcp(HOST.format(1), port)
            async with stream:
                if noise:
                    await stream.send(noise)
                    await _read_to_the_end(stream)
        await nodes[1].node.connect([HOST.format(1)])
        await until(lambda: nodes[0].established() == 1)
        await until(lambda: len(nodes[0].node._core.connections()) == 1)


async def test_a_refused_peer_receives_our_introduction() -> None:
    """Even one whose whole introduction comes at once, before we have said any of ours."""
    async with running_nodes(1) as (victim,):
        ours = Features(victim.node.options.name, "namesake", 5, 6)
        intro = Intro(ours, outbound=True)
        intro.receive(encode_header(2, 2) + b"\0")
        stream = await anyio.connect_tcp(HOST.format(1), victim.node.port)
        async with stream:
            await stream.send(intro.bytes_to_send())
            received = await _read_to_the_end(stream)
        assert received.startswith(encode_header(2, 2) + b"\0")
        done = intro.receive(received[len(encode_header(2, 2)) + 1 :])
        assert done is not None
        assert done.features.uid == victim.node.options.uid
        collisions = [event for event in victim.seen if isinstance(event, events.NameCollision)]
        assert [event.nick for event in collisions] == ["namesake"]


async def test_a_port_in_use_is_reported_in_one_line() -> None:
    async with running_nodes(1) as nodes:
        duplicate = RecordingMeshNode(1, nodes[0].node.port, None)
        with pytest.raises(ConfigError, match="in use; is another router running here"):
            await duplicate.node.run()


async def test_unresolvable_peers_do_not_stop_the_others() -> None:
    async with running_nodes(2) as nodes:
        errors = await nodes[1].node.connect([NOWHERE, "x:y", HOST.format(1)])
        assert len(errors) == 2
        assert f'"{NOWHERE}" has no address' in errors[0]
        assert '"y" is not a port number' in errors[1]
        await until(lambda: nodes[0].established() == 1)
        nodes[1].node.forget([HOST.format(1)])
        assert nodes[1].node._core.dialer.configured == {}


async def test_dial_failure_is_kept_with_the_target() -> None:
    async with running_nodes(1) as nodes:
        await nodes[0].node.connect([f"{HOST.format(9)}:1"])
        target = nodes[0].node._core.dialer.targets
        await until(lambda: bool(target) and next(iter(target.values())).last_error is not None)
        assert "refused" in str(next(iter(target.values())).last_error)


async def test_names_are_resolved() -> None:
    peer = await resolve("localhost:6783")
    assert (peer.text, peer.ip, peer.port) == ("localhost:6783", "127.0.0.1", 6783)
    with pytest.raises(ConfigError, match=re.escape(f'"{NOWHERE}" has no address')):
        await resolve(NOWHERE)
    with pytest.raises(ConfigError, match=r"^address :bad::0: too many colons in address$"):
        await resolve(":bad:")


@pytest.mark.parametrize(
    ("text", "ip", "port"),
    [
        ("2001:DB8:0::1", "2001:db8::1", None),
        ("[2001:db8::1]", "2001:db8::1", None),
        ("[::1]:5", "::1", 5),
        ("[::ffff:192.0.2.1]:5", "192.0.2.1", 5),
    ],
)
async def test_ipv6_addresses_get_one_spelling(text: str, ip: str, port: int | None) -> None:
    assert await resolve(text) == ConfiguredPeer(text, ip, port)


@pytest.mark.parametrize("text", ["fe80::1", "[fe80::1%eth0]:6783", "2001:db8::1%eth0"])
async def test_a_link_local_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="give a global or a unique local one"):
        await resolve(text)


@pytest.mark.parametrize(
    ("a", "aaaa", "ips"),
    [
        (["192.0.2.1"], ["fe80::1", "2001:db8::1"], ("192.0.2.1", "2001:db8::1")),
        ([], ["2001:db8::1"], ("2001:db8::1",)),
        (["192.0.2.1"], None, ("192.0.2.1",)),
    ],
    ids=["both", "only AAAA", "no response for AAAA"],
)
async def test_names_have_both_families(
    monkeypatch: pytest.MonkeyPatch, a: list[str], aaaa: list[str] | None, ips: tuple[str, ...]
) -> None:
    async def look_up(*_: object, family: int, **__: object) -> list[object]:
        found = a if family == socket.AF_INET else aaaa
        if found is None:
            await anyio.sleep_forever()
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(family, 0, 0, "", (ip, 0)) for ip in found]

    monkeypatch.setattr(anyio, "getaddrinfo", look_up)
    monkeypatch.setattr(lookup, "LOOK_UP_TIMEOUT_S", 3600)
    with anyio.fail_after(20):
        assert (await resolve("hub.example")).ips == ips


async def test_a_node_with_an_ipv4_host_says_why_it_dials_no_ipv6_peer() -> None:
    async with running_nodes(1) as (one,):
        assert await one.node.connect(["[::1]:1"]) == []
        await until(lambda: any(each.last_error for each in one.node.targets()))
        assert one.node.targets()[0].last_error == f"--host {HOST.format(1)} is not an IPv6 address"


@pytest.mark.parametrize("text", ["192.0.2", "10.1", "192.0.513:6783", "0x7f.1", "3232235777"])
async def test_an_incomplete_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a complete IPv4 address"):
        await resolve(text)


@pytest.mark.parametrize("text", ["0.0.0.0", "224.0.0.1", "255.255.255.255", "::", "[ff02::1]:5"])
async def test_an_address_that_no_host_has_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a unicast address"):
        await resolve(text)


async def test_a_flood_from_one_address_does_not_keep_a_peer_out() -> None:
    async with running_nodes(2) as (victim, peer):
        with ExitStack() as opened:
            for count in range(400):
                sock = opened.enter_context(socket.socket())
                sock.bind(("127.0.7.200", 0))
                sock.connect((HOST.format(1), victim.node.port))  # the kernel responds
                if count % 20 == 0:
                    await anyio.lowlevel.checkpoint()
            await peer.node.connect([HOST.format(1)])
            waited = await until(lambda: victim.established() == 1 and peer.established() == 1)
            assert waited < 5.0
            await until(lambda: victim.node.refused > 200)


async def test_a_live_peer_keeps_its_connection() -> None:
    """Keep a peer whose kernel responds when another process with its name connects."""
    async with running_nodes(2) as (one, two):
        await two.node.connect([HOST.format(1)])
        await until(lambda: one.established() == 1)
        (conn,) = one.node._core.connections()
        clone = RecordingMeshNode(3, one.node.port, None, name=two.node.options.name)
        async with anyio.create_task_group() as tasks:
            await tasks.start(clone.node.run)
            await clone.node.connect([HOST.format(1)])
            await until(lambda: any(isinstance(e, events.NameCollision) for e in clone.seen))
            assert one.node._core.connections() == [conn]
            assert any(isinstance(e, events.DuplicateNameSeen) for e in one.seen)
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("dials", [True, False], ids=["we dial", "we are dialled"])
async def test_either_end_makes_both_send_small_segments(dials: bool) -> None:
    """The other end is a stranger that asks for nothing, as a Weave router."""
    async with running_nodes(1) as (one,):
        if dials:
            with socket.create_server((HOST.format(2), 0)) as server:
                server.setblocking(False)
                await one.node.connect([f"{HOST.format(2)}:{server.getsockname()[1]}"])
                await anyio.wait_readable(server)
                theirs, _ = server.accept()
        else:
            theirs = socket.create_connection((HOST.format(1), one.node.port))
        with theirs:
            assert (
                theirs.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SEGMENT_LEN[Family.IPV4]
            )
