"""Tests of starting and stopping the DNS servers inside containers."""

from __future__ import annotations

import time
from contextlib import ExitStack, asynccontextmanager
from ipaddress import IPv4Interface
from types import SimpleNamespace

import anyio
import pytest

from tests.containers.wires import new_netns
from tests.nameserver.probe import DROPPED, outcome
from tests.nameserver.responders import scoped
from tests.waiting import until
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.containers.records import Attachment
from weftnet.host.files import HostFiles
from weftnet.linux import link_requests as req
from weftnet.linux import open_files
from weftnet.linux.packet_filter.nft_chains import read_handles
from weftnet.linux.packet_filter.nft_netlink import owned_table
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.nameserver import namespaces
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.embedded import DOCKERS, EmbeddedDns
from weftnet.nameserver.scopes import Scopes
from weftnet.nameserver.server import Learning

pytestmark = [pytest.mark.netns, pytest.mark.anyio]


@pytest.fixture
def containers():
    with ExitStack() as held:
        made = [held.enter_context(new_netns()) for _ in range(3)]
        for each in made:
            with each.run(RouteSocket) as inside:
                inside.one(req.set_up(1, "lo"))
        yield made


@asynccontextmanager
async def running(*, has_successor=False):
    async with anyio.create_task_group() as tasks:
        scopes = Scopes(None, IPV4_ONLY, lambda _: [])
        yield namespaces.NamespaceServers(
            HostFiles(),
            scopes,
            lambda _: scoped(),
            Clients(1024),
            None,
            tasks,
            Learning(),
            lambda: has_successor,
        )
        tasks.cancel_scope.cancel()


async def join(servers, netns, port):
    record = Attachment(
        port, "eth0", port, "weave", port, addresses=(IPv4Interface("10.40.1.9/24"),)
    )
    await servers.join(f"/proc/self/fd/{netns.fileno()}", record)


def is_served(netns):
    return bool(netns.run(lambda: read_handles("ip", "weave_dns")))


@pytest.mark.parametrize("has_successor", [False, True])
async def test_queries_are_dropped_only_until_a_successor_comes(containers, has_successor):
    stays, leaves, _ = containers
    async with running(has_successor=has_successor) as servers:
        await join(servers, stays, "stays")
        await join(servers, leaves, "leaves")
        servers.leave("leaves")
    found = [each.run(lambda: outcome(DOCKERS, "db")) for each in (stays, leaves)]
    refused = "Connection refused (UDP)"  # These namespaces have no resolver of Docker.
    assert found == [DROPPED if has_successor else refused, refused]


async def test_a_reconnect_waits_for_the_earlier_server(containers, monkeypatch):
    def close_late(server, close=EmbeddedDns.close):
        time.sleep(0.1)  # as on a busy host
        close(server)

    monkeypatch.setattr(EmbeddedDns, "close", close_late)
    async with running() as servers:
        for _ in range(2):
            await join(servers, containers[0], "port")
            assert (is_served(containers[0]), servers.warnings()) == (True, [])
            servers.leave("port")


async def test_a_server_that_fails_is_started_again(containers):
    async with running() as servers:
        with containers[0].run(lambda: owned_table("weave_dns", [])):
            await join(servers, containers[0], "port")
        assert servers.warnings() == []
        await until(lambda: is_served(containers[0]))


async def test_only_containers_beyond_the_limit_of_files_go_without(containers, monkeypatch):
    monkeypatch.setattr(open_files, "budget", lambda: SimpleNamespace(attachments=12))
    monkeypatch.setattr(namespaces, "_RETRIES_S", ())
    async with running() as servers:
        async with anyio.create_task_group() as tasks:
            for number, each in enumerate(containers):
                tasks.start_soon(join, servers, each, f"port{number}")
        assert sum(map(is_served, containers)) == 2
        assert open_files.REMEDY in str(servers.warnings()[0])
