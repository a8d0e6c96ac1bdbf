"""The server in a container's namespace, with a second server in the place of Docker's."""

from __future__ import annotations

import random
import socket
from contextlib import closing
from functools import partial

import anyio
import anyio.to_thread
import dns.message
import dns.query
import dns.rcode
import pytest

from tests.containers.wires import new_netns
from tests.nameserver.responders import DOMAIN, scoped, tables
from weftnet.base.errors import PlatformError
from weftnet.linux import link_requests as req
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.embedded import DOCKERS, DockersResolver, EmbeddedDns, Share
from weftnet.nameserver.responder import Responder
from weftnet.nameserver.server import DnsServer

pytestmark = [pytest.mark.netns, pytest.mark.anyio]
BOTH = pytest.mark.parametrize("transport", [dns.query.udp, dns.query.tcp])


@pytest.fixture
def netns():
    with new_netns("a container") as made:
        with made.run(RouteSocket) as inside:
            inside.one(req.set_up(1, "lo"))
        yield made


async def resolve(netns, transport, name):
    query = partial(transport, dns.message.make_query(name, "A"), DOCKERS, timeout=20)
    response = await anyio.to_thread.run_sync(netns.run, query)
    return [each.address for records in response.answer for each in records] or response.rcode()


def embedded(netns):
    (described := anyio.Event()).set()
    behind = DockersResolver(
        netns, scoped("10.40.1.0/24"), Share(Clients(1024), "10.40.1.9"), described
    )
    return closing(EmbeddedDns(behind, [DOCKERS]))


@BOTH
async def test_our_names_come_first_for_as_long_as_the_server_lasts(netns, transport):
    names = tables({"db": ["172.18.0.2"], "near": ["172.18.0.3"]})
    local = Responder(names, DOMAIN, 1, random.Random(1))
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
            assert await resolve(netns, transport, "db") == ["172.18.0.2"]
            outer.cancel_scope.cancel()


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
