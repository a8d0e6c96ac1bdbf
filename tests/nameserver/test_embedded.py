"""Tests of the DNS server inside a container's namespace; a second server replaces Docker's."""

from __future__ import annotations

import random
import socket
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from tests.containers.wires import new_netns
from tests.nameserver.probe import ANSWERED, DROPPED, outcome
from tests.nameserver.responders import scoped, tables
from tests.waiting import until
from weftnet.base.errors import PlatformError
from weftnet.linux import link_requests as req
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.directory import Directory
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.embedded import (
    DOCKERS,
    DockersResolver,
    EmbeddedDns,
    PodmansResolver,
    Share,
    stop_dropping,
)
from weftnet.nameserver.responder import Responder, error_response
from weftnet.nameserver.server import DnsServer

pytestmark = [pytest.mark.netns, pytest.mark.anyio]
BOTH = pytest.mark.parametrize("transport", [dns.query.udp, dns.query.tcp])


@pytest.fixture
def netns():
    with new_netns("a container") as made:
        with made.run(RouteSocket) as inside:
            inside.one(req.set_up(1, "lo"))
        yield made


async def resolve(netns, transport, name, server=DOCKERS):
    query = partial(transport, dns.message.make_query(name, "A"), server, timeout=20)
    response = await anyio.to_thread.run_sync(netns.run, query)
    return [each.address for records in response.answer for each in records] or response.rcode()


def embedded(netns, server=DOCKERS):
    (described := anyio.Event()).set()
    common = netns, scoped("10.40.1.0/24"), Share(Clients(1024), "10.40.1.9")
    if server == DOCKERS:
        return closing(EmbeddedDns(DockersResolver(*common, described), [server], is_running=True))
    return closing(EmbeddedDns(PodmansResolver(*common, [server], None), [server], is_running=True))


@BOTH
async def test_our_names_come_first_for_as_long_as_the_server_lasts(netns, transport):
    names = tables({"db": ["172.18.0.2"], "near": ["172.18.0.3"]})
    local = Responder(Directory(names, Domain()), 1, random.Random(1))
    with netns.run(
        lambda: DnsServer((DOCKERS, 53), lambda _: local, None, Clients(1024))
    ) as dockers:
        async with anyio.create_task_group() as outer:
            outer.start_soon(dockers.run)
            with embedded(netns) as ours:
                async with anyio.create_task_group() as inner:
                    inner.start_soon(ours.run)
                    assert await resolve(netns, transport, "db") == ["10.40.1.2"]
                    assert await resolve(netns, transport, "near") == ["172.18.0.3"]
                    inner.cancel_scope.cancel()
            stop_dropping(netns)
            assert await resolve(netns, transport, "db") == ["172.18.0.2"]
            outer.cancel_scope.cancel()


@pytest.mark.parametrize("server", [DOCKERS, "10.88.0.1", "fd88::1"])
async def test_a_client_may_get_the_source_port_of_a_forwarded_query(netns, server):
    """That query's conntrack entry outlives its socket, and must not lead to the runtime."""
    names = tables({"db": ["172.18.0.2"], "near": ["172.18.0.3"]})
    local = Responder(Directory(names, Domain()), 1, random.Random(1))

    class Aardvark:
        async def forward(self, query, *_, **__):
            return error_response(query, dns.rcode.NXDOMAIN)

    netns.run(lambda: subprocess.run(["ip", "address", "add", server, "dev", "lo"], check=True))
    with (
        netns.run(
            lambda: DnsServer((server, 53), lambda _: local, Aardvark(), Clients(1024))
        ) as runtimes,
        embedded(netns, server) as ours,
    ):
        netns.run(lambda: Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("2000 2003"))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(runtimes.run)
            tasks.start_soon(ours.run)
            for _ in range(30):
                assert await resolve(netns, dns.query.udp, "near", server) == ["172.18.0.3"]
                assert await resolve(netns, dns.query.udp, "db", server) == ["10.40.1.2"]
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("server", [DOCKERS, "10.88.0.1", "fd88::1"])
async def test_queries_are_dropped_for_a_while_after_the_server(netns, server, monkeypatch):
    monkeypatch.setattr("weftnet.nameserver.embedded._DROP_S", 2)
    local = Responder(Directory(tables({"near": ["172.18.0.3"]}), Domain()), 1, random.Random(1))

    async def has(expected, *, tcp=False):
        query = partial(outcome, server, "near", tcp=tcp)
        return await anyio.to_thread.run_sync(netns.run, query) == expected

    netns.run(lambda: subprocess.run(["ip", "address", "add", server, "dev", "lo"], check=True))
    with netns.run(lambda: DnsServer((server, 53), lambda _: local, None, Clients(1024))) as theirs:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(theirs.run)
            for tcp in (False, True):  # A new server renews the time.
                with embedded(netns, server):
                    pass
                assert await has(DROPPED, tcp=tcp)
                if not tcp:
                    await until(partial(has, ANSWERED), "the runtime's resolver serves again")
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("server", [DOCKERS, "10.88.0.1", "fd88::1"])
async def test_a_client_that_keeps_its_socket_reaches_the_next_server(netns, server):
    netns.run(lambda: subprocess.run(["ip", "address", "add", server, "dev", "lo"], check=True))
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    with netns.run(partial(socket.socket, family, socket.SOCK_DGRAM)) as client:
        client.connect((server, 53))
        client.setblocking(False)
        query = partial(dns.query.udp, dns.message.make_query("db", "A"), server, sock=client)
        for _ in range(2):
            with embedded(netns, server) as ours:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(ours.run)
                    assert (await anyio.to_thread.run_sync(query, 20)).answer
                    tasks.cancel_scope.cancel()
            with pytest.raises(dns.exception.Timeout):
                query(0.2)


@BOTH
async def test_without_dockers_resolver_other_names_fail_at_once(netns, transport):
    with embedded(netns) as ours:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ours.run)
            assert await resolve(netns, transport, "near") == dns.rcode.SERVFAIL
            tasks.cancel_scope.cancel()


async def test_the_container_keeps_port_53_and_a_second_node_is_refused(netns):
    with embedded(netns), netns.run(partial(socket.socket, type=socket.SOCK_DGRAM)) as own:
        own.bind(("0.0.0.0", 53))
        with pytest.raises(PlatformError, match="a container"):
            embedded(netns)
