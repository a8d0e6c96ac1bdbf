"""Tests of the DNS server on real sockets: bursts, TCP connections and misbehaving clients."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import ip_address, ip_network
from pathlib import Path

import anyio
import dns.asyncquery
import dns.flags
import dns.message
import dns.rcode
import pytest

from tests.nameserver.responders import ADDRESSES, NOW, ONE, addresses, for_all, responder, scoped
from tests.nameserver.upstream import PORT, answer, refuse, upstream
from tests.waiting import until
from weftnet.mesh.gossip.dns_wire import Name, State
from weftnet.nameserver import server as module
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.directory import Membership, Runtime, Scope
from weftnet.nameserver.forwarder import DnsForwarder
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.responder import name_of
from weftnet.nameserver.server import DnsServer, Learning
from weftnet.nameserver.tcp import MessageStream

pytestmark = pytest.mark.anyio

HERE, UPSTREAM = "127.0.9.1", "127.0.9.2"


@asynccontextmanager
async def serving(tmp_path: Path, files: int = 1024) -> AsyncIterator[DnsServer]:
    file = tmp_path / "resolv.conf"
    _write(file)
    clients = Clients(files)
    forwarder = DnsForwarder(HostResolvers(lambda: str(file)), HERE.__eq__, clients, 1.0, PORT)
    with DnsServer((HERE, PORT), for_all(responder()), forwarder, clients) as served:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(served.run)
            yield served
            tasks.cancel_scope.cancel()


def _write(file: Path) -> None:
    file.write_text(f"nameserver {UPSTREAM}\n")


async def by_udp(served: DnsServer, *queries: dns.message.Message) -> list[dns.message.Message]:
    """Send all queries at once; the replies in the order of the queries."""
    found: dict[int, dns.message.Message] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.connect(served.address)
        for query in queries:
            client.send(query.to_wire())
        with anyio.fail_after(5):
            while len(found) < len(queries):
                await anyio.wait_readable(client)
                response = dns.message.from_wire(client.recv(4096))
                found[response.id] = response
    return [found[query.id] for query in queries]


async def test_a_burst_of_queries_is_answered(tmp_path: Path) -> None:
    async with upstream(UPSTREAM), serving(tmp_path) as served:
        names = ["web.weave.local.", "www.example.org.", "nope.weave.local.", "multi"] * 50
        queries = [dns.message.make_query(name, "A", id=at) for at, name in enumerate(names)]
        replies = await by_udp(served, *queries)
        assert [addresses(response) for response in replies[:3]] == [
            ["10.32.0.1"],
            ["192.0.2.7"],
            [],
        ]
        assert {len(addresses(response)) for response in replies[3::4]} == {3}
        assert (served.queries, served.forwarded) == (200, 50)


async def test_a_truncated_response_is_complete_over_tcp(tmp_path: Path) -> None:
    async with upstream(UPSTREAM), serving(tmp_path) as served:
        query = dns.message.make_query("many.weave.local.", "A")
        (short,) = await by_udp(served, query)
        assert short.flags & dns.flags.TC
        async with await anyio.connect_tcp(*served.address) as stream:
            messages = MessageStream(stream)
            external = dns.message.make_query("www.example.org.", "A")
            for each in (query, external):  # both at once
                await messages.send(each.to_wire())
            whole = dns.message.from_wire(await messages.receive())
            assert sorted(addresses(whole)) == sorted(ADDRESSES["many"])
            assert addresses(dns.message.from_wire(await messages.receive())) == ["192.0.2.7"]


async def test_idle_connections_are_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "IDLE_S", 0.2)
    async with serving(tmp_path, files=8) as served:
        async with await anyio.connect_tcp(*served.address) as first:
            await anyio.sleep(0.05)
            async with await anyio.connect_tcp(*served.address) as second:
                with anyio.fail_after(0.1), pytest.raises(anyio.EndOfStream):
                    await second.receive()  # one too many
            with anyio.fail_after(2), pytest.raises(anyio.EndOfStream):
                await first.receive()
        async with await anyio.connect_tcp(*served.address) as third:
            await third.send(b"\0\3abc")
            with anyio.fail_after(2), pytest.raises(anyio.EndOfStream):
                await third.receive()


async def test_a_vanished_client_blocks_no_other(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        query = dns.message.make_query("web.weave.local.", "A")
        for _ in range(20):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gone:
                gone.sendto(query.to_wire(), served.address)
                gone.sendto(b"junk", served.address)
        assert addresses((await by_udp(served, query))[0]) == ["10.32.0.1"]


async def test_a_port_in_use_is_an_error(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        with pytest.raises(OSError, match="in use"):
            DnsServer(served.address, served._responders, served._forwarder, served._clients)


@pytest.mark.parametrize("transport", [dns.asyncquery.udp, dns.asyncquery.tcp])
async def test_no_name_is_denied_while_the_node_learns(transport) -> None:
    ours, learning, passed_on, found = scoped(), Learning(), [], {}
    ours.set_scope(Scope((Membership("shop_back", (ip_network("10.40.1.0/24"),)),), Runtime.DOCKER))
    arriving = ("web", "web.weave.local", "web.shop", "web.shop_back")
    waiting = (*arriving, "web.other", "none", "9.1.40.10.in-addr.arpa")

    class Runtimes:
        async def forward(self, query: bytes, *_: object, **__: object) -> bytes:
            passed_on.append(name_of(query))
            is_known = name_of(query) == "example.org"
            return answer(query) if is_known else refuse(query, dns.rcode.NXDOMAIN)

    async def ask(name: str) -> None:
        response = await transport(dns.message.make_query(name, "A"), HERE, 20, PORT)
        found[name] = addresses(response) or response.rcode()

    with DnsServer((HERE, PORT), for_all(ours), Runtimes(), Clients(1024), learning) as server:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(server.run)
            for name in waiting:
                tasks.start_soon(ask, name)
            await until(lambda: server.queries == len(waiting))
            await ask("db")
            await ask("example.org")
            assert found == {"db": ["10.40.1.2"], "example.org": ["192.0.2.7"]}
            assert passed_on == ["web.other", "example.org"]

            address = int(ip_address("10.40.1.7"))
            for name in ("web", "web.shop", "web.other"):
                entry = Name(f"{name}.weave.local.", int(ONE), "c", address)
                ours._ipv4.merge([(entry, State(0, 0))], NOW)
            learning.changed.notify_all()
            await until(lambda: found.keys() >= {*arriving})
            assert "none" not in found

            learning.end()
            await until(lambda: found.keys() >= {*waiting})
            tasks.cancel_scope.cancel()
    assert [found[name] for name in (*arriving, "web.other")] == [["10.40.1.7"]] * 5
    assert found["none"] == dns.rcode.NXDOMAIN
