"""Tests of the names of replicas and of a single database on two Docker hosts.

Ref: docs/protocol/dns.md#selection-of-addresses, #holders.
"""

from __future__ import annotations

import re
from functools import partial

import anyio
import pytest

from tests.releases import PREVIOUS, built
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, SERVER, address_of, until_network, until_warning
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

REPLICA = ("run", "-d", "--name=app-1", "--label=weftnet.replica=true")
CHECKED = ("--health-cmd=test -e /tmp/well", "--health-interval=0.2s", "--health-retries=1")
DB = ("run", "-d", "--net=shop", "--name=db", *SERVER)
TWICE = "container-name-twice"
#: After this time without frames, a link is probed only every 30 s.
IDLE_S = 15


async def prepare(*dockers: Docker) -> None:
    for docker in dockers:
        await until_network(docker)
        await docker(*OURS, "shop")
        await docker("run", "-d", "--net=shop", f"--name=client-{docker.host.name}", *SERVER)


@pytest.fixture
async def lab():
    async with Lab(2, containers=0) as made:
        yield made


@pytest.fixture
async def pair(lab):
    dockers = await start_dockers(*lab.hosts)
    await lab.start_weft()
    await prepare(*dockers)
    return dockers


async def resolve(docker: Docker, name: str, kind: str = "a") -> list[str]:
    lookup = ("nslookup", f"-type={kind}", name)
    shown = await docker("exec", f"client-{docker.host.name}", *lookup, check=False)
    return sorted(re.findall(r"(?:^Address: |service = 0 0 )(.+)", shown, re.MULTILINE))


async def until_resolves(dockers, name: str, *expected: str) -> None:
    async def resolves(docker: Docker) -> bool:
        return await resolve(docker, name) == sorted(expected)

    for docker in dockers:
        await until(partial(resolves, docker), f"{name} is {expected} on {docker.host.name}")


async def restart_node(docker: Docker, lab: Lab) -> None:
    await docker.host.kill_weft()
    await docker.host.start_weft(peers=lab.targets(docker.host))


@pytest.mark.daily
async def test_a_shared_name_follows_health_stops_and_hosts(lab, pair):
    first, second = pair
    on_shop = ("--net=shop", "--network-alias=app")
    await first(*REPLICA, *on_shop, *SERVER)
    await second(*REPLICA, *on_shop, *CHECKED, "--stop-signal=USR1", *SERVER)
    one, two = [await address_of(each, "app-1", "shop") for each in pair]
    await until_resolves(pair, "app.h2.host.weave.local", two)
    assert await resolve(first, "app") == await resolve(second, "app") == [one]
    assert "(not ready)" in await first.host.ask_weft("ps", "--all-hosts", "app")
    assert await resolve(first, "_80._tcp.app.weave.local", "srv") == [
        f"80 app-1.shop.{host}.host.weave.local" for host in ("h1", "h2")
    ]
    assert await resolve(first, "h2.host.weave.local") == [second.host.address]
    for command, expected in (
        (("exec", "app-1", "touch", "/tmp/well"), (one, two)),
        (("exec", "app-1", "rm", "/tmp/well"), (one,)),
        (("exec", "app-1", "touch", "/tmp/well"), (one, two)),
        (("pause", "app-1"), (one,)),
        (("unpause", "app-1"), (one, two)),
        (("kill", "--signal=USR1", "app-1"), (one,)),  # The server ignores its stop signal.
        (("restart", "app-1"), None),
    ):
        await second(*command)
        two = await address_of(second, "app-1", "shop")
        await until_resolves(pair, "app", *expected or (one, two))
    await first("exec", "-d", "client-h1", "ping", "-i", "0.2", "-w", "60", two)
    lab.partition(first.host, second.host)
    await until_resolves([first], "app", one)
    assert await resolve(first, "app.h2.host.weave.local") == [two]  # no record has expired
    lab.heal()
    await until_resolves(pair, "app", one, two)


@pytest.mark.daily
async def test_the_health_of_a_container_that_weft_has_attached(pair):
    first, second = pair
    found = []
    for docker, options in ((first, ()), (second, CHECKED)):
        await docker("run", "-d", "--name=app", *options, *SERVER)
        attached = await docker.host.ask_weft("attach", "--network=shop", "app")
        found.append(attached.split()[0])
    await until_resolves(pair, "app.h2.host.weave.local", found[1])
    await until_resolves(pair, "app", found[0])
    await second("exec", "app", "touch", "/tmp/well")
    await until_resolves(pair, "app", *found)


@pytest.mark.daily
async def test_a_second_database_stays_unused_until_it_is_claimed(lab, pair):
    first, second = pair
    await first(*DB)
    await until_resolves(pair, "db", real := await address_of(first, "db", "shop"))
    await second(*DB)
    await until_warning(first.host, TWICE, "on h2 is an unused copy", "the container on h1")
    assert await resolve(first, "db") == await resolve(second, "db") == [real]
    assert "(unused copy)" in await first.host.ask_weft("ps", "--all-hosts", "db")
    await first("stop", "db")
    await restart_node(second, lab)
    await second("rm", "--force", "db")
    await second(*DB)
    await until_warning(second.host, TWICE, "on h2 is an unused copy", "do not resolve")
    assert await resolve(first, "db") == await resolve(second, "db") == []
    await first("start", "db")
    await until_resolves(pair, "db", await address_of(first, "db", "shop"))
    await second.host.ask_weft("dns-claim", "db")
    await until_resolves(pair, "db", await address_of(second, "db", "shop"))
    await until_warning(second.host, TWICE, "on h1 is an unused copy")


@pytest.mark.daily
async def test_the_name_stays_with_the_substitute_when_a_host_returns(lab, pair):
    first, second = pair
    await first(*DB)
    await until_resolves(pair, "db", await address_of(first, "db", "shop"))
    await anyio.sleep(IDLE_S)
    lab.partition(first.host, second.host)
    await second(*DB)
    await until_resolves([second], "db", substitute := await address_of(second, "db", "shop"))
    await restart_node(first, lab)
    await first("restart", "db")
    lab.heal()
    await until_warning(second.host, TWICE, "on h1 is an unused copy")
    await until_resolves(pair, "db", substitute)


@pytest.mark.daily
@pytest.mark.parametrize("has_noticed", [True, False])
async def test_a_laptop_that_was_offline_takes_no_name(lab, pair, has_noticed):
    server, laptop = pair
    await server(*DB)
    await until_resolves(pair, "db", real := await address_of(server, "db", "shop"))
    await laptop.host.ask_weft("expose", "--network=shop")
    await anyio.sleep(0 if has_noticed else IDLE_S)
    lab.partition(server.host, laptop.host)
    if has_noticed:
        await restart_node(laptop, lab)
    await laptop(*DB)
    if has_noticed:
        await until_resolves([laptop], "db", await address_of(laptop, "db", "shop"))
    else:
        await until_warning(laptop.host, TWICE, "on h2 is an unused copy", "do not resolve")
    lab.heal()
    await until_warning(server.host, TWICE, "on h2 is an unused copy")
    await until_resolves(pair, "db", real)


async def test_a_node_of_the_preceding_release_gets_all_replicas_and_no_copy(lab):
    first, second = pair = await start_dockers(*lab.hosts)
    first.host.code = await built(PREVIOUS)
    await first.host.start_weft(peers=[])
    await second.host.start_weft(peers=[first.host.address])
    await prepare(*pair)
    await first(*DB)
    await until_resolves(pair, "db", real := await address_of(first, "db", "shop"))
    await second(*DB)
    await until_warning(second.host, TWICE, "on h2 is an unused copy")
    for docker, options in ((first, ()), (second, CHECKED)):
        await docker(*REPLICA, "--net=shop", *options, IMAGE, "sleep", "600")
    one, two = [await address_of(each, "app-1", "shop") for each in pair]
    await until_resolves([first], "app-1", one, two)
    await until_resolves([second], "app-1", one)
    assert await resolve(first, "db") == await resolve(second, "db") == [real]
