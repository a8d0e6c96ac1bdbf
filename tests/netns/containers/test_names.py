"""Tests that containers find each other by name, with real DNS clients on three hosts.

The tests include deaths and the replacement of Weave Net.

Ref: docs/guides/dns.md, docs/protocol/dns.md, docs/internals/testing.md#weave-nets-smoke-tests
(rows 200 to 295).
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.containers.runtimes.fake_docker import docker_at
from tests.migration.bolt_file import CONTAINER, VALUES, bolt_file
from tests.nameserver.probe import ANSWERED, DROPPED, probing
from tests.netns.containers.names import (
    FOREIGN,
    RESOLVED,
    STUB,
    UPSTREAM,
    dig,
    names_of,
    new_container,
    resolv_conf,
    start_resolved,
    start_upstream,
)
from tests.netns.node.successors import RANGE, start, weave_net_was_here
from tests.netns.stopping import killed
from tests.netns.support import TOOLS, netns, until_logged
from tests.waiting import until
from weftnet.base.standby import WITHDRAW
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node
from weftnet.lab.process import CommandError

pytestmark = netns()


async def start_names(host: Host, *options: str, peers: Sequence[str] = ()) -> None:
    """Start a node with an address that containers can ask, and its host's resolver."""
    start_upstream(host)
    await host.start_weft("--resolv-conf", resolv_conf(host), *options, peers=peers, attach=False)


@asynccontextmanager
async def named_hosts(count: int) -> AsyncIterator[Lab]:
    async with Lab(count, containers=0) as lab:
        first = lab.hosts[0].address
        for host in lab.hosts:
            peers = [] if host.index == 1 else [first]
            await start_names(host, "--ipalloc-init", f"consensus={count}", peers=peers)
        for host in lab.hosts:
            await host.wait_established(count - 1, 60.0)
            await host.expose()
        yield lab


async def until_found(client: Node, name: str, addresses: Sequence[str]) -> None:
    """Wait until a container finds exactly these addresses: they come from other hosts."""

    async def found() -> bool:
        return sorted(await dig(client, name)) == sorted(addresses)

    waited = await until(found, f"{client.name} finds all addresses of {name}")
    assert waited < 10.0


async def test_containers_of_three_hosts_find_each_other() -> None:
    async with named_hosts(3) as lab:
        web = [await new_container(lab, host, f"web{host.index}") for host in lab.hosts]
        more = [
            await new_container(lab, host, f"s{host.index}", "--hostname", "shop")
            for host in lab.hosts
        ]
        shops = sorted(each.ipv4 for each in more)
        known = {"web1", "web2", "web3", "s1", "s2", "s3", "shop"}
        for host in lab.hosts:

            async def knows_all(host: Host = host) -> bool:
                return await names_of(host) == known

            await until(knows_all, f"{host.name} knows all names")
        for client in web:
            for other in web:
                for name in (other.name, f"{other.name.upper()}.Weave.Local."):
                    assert await dig(client, name) == [other.ipv4]
                assert await dig(client, "-x", other.ipv4) == [f"{other.name}.weave.local."]
                assert await dig(client, other.name, "AAAA") == []
                found = (await client.run("getent", "ahostsv4", other.name)).stdout.split()
                assert found[0] == other.ipv4
            await until_found(client, "shop", shops)
            whole = (await client.run("dig", "nobody.weave.local", check=False)).stdout
            assert "status: NXDOMAIN" in whole
            assert (await client.run("getent", "hosts", "nobody", check=False)).returncode == 2
            for transport in ("+notcp", "+tcp"):
                assert await dig(client, transport, "www.example.org") == [FOREIGN]
        # more than a datagram takes
        many = [f"10.99.1.{number}" for number in range(1, 101)]
        await lab.hosts[2].ask_weft("dns-add", *many, "-h", "many")
        await until_found(web[0], "many", many)
        for options in ((), ("+noedns",), ("+tcp",), ("+bufsize=700",)):
            assert sorted(await dig(web[0], "many", *options)) == sorted(many)
        assert await lab.hosts[0].ask_weft("dns-lookup", "web3") == f"{web[2].ipv4}\n"
        await lab.hosts[2].ask_weft("dns-remove", "web3", "-h", "web3")

        async def is_gone() -> bool:
            return await dig(web[1], "web3") == []

        waited = await until(is_gone, "other hosts know that the name was removed")
        assert waited < 5.0


@pytest.mark.daily
@pytest.mark.skipif(shutil.which("musl-gcc") is None, reason="musl-tools are not installed")
async def test_programs_of_alpine_find_names(tmp_path: Path) -> None:
    tool = tmp_path / "lookup"
    compile_ = ["musl-gcc", "-static", "-O2", "-o", str(tool), str(TOOLS / "lookup.c")]
    subprocess.run(compile_, check=True)  # noqa: ASYNC221
    async with named_hosts(2) as lab:
        one = await new_container(lab, lab.hosts[0], "one")
        other = await new_container(lab, lab.hosts[1], "other")
        await until_found(one, "other", [other.ipv4])
        for name, found in (
            ("other", other.ipv4),
            ("other.weave.local", other.ipv4),
            (other.ipv4, "other.weave.local"),
            ("www.example.org", FOREIGN),
        ):
            assert (await one.run(str(tool), name)).stdout.split() == [found]
        unknown = await one.run(str(tool), "nobody", check=False)
        assert (unknown.returncode, unknown.stdout) == (1, "Name does not resolve\n")


@pytest.mark.skipif(RESOLVED is None, reason="systemd-resolved is not installed")
async def test_with_systemd_resolved() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        start_upstream(host)
        resolved = start_resolved(host, UPSTREAM)
        await host.start_weft("--resolv-conf", STUB, peers=[], attach=False)
        (gate,) = await host.expose()
        web = await new_container(lab, host, "web")
        await until_found(web, "web", [web.ipv4])
        assert await dig(web, "www.example.org") == [FOREIGN]
        # the host now asks the node for everything, which asks the host
        await resolved.stop()
        start_resolved(host, gate, "~weave.local")

        async def asks_the_node() -> bool:
            return await dig(host, "@127.0.0.53", "web.weave.local") == [web.ipv4]

        await until(asks_the_node, "programs on the host know containers, too")
        start = time.monotonic()
        failed = await web.run("dig", "+time=5", "+tries=1", "www.example.org", check=False)
        assert time.monotonic() - start < 5
        assert "status: SERVFAIL" in failed.stdout
        assert "sends the node's queries back to it" in await host.weft_status()


@pytest.mark.daily
async def test_no_name_is_denied_while_control_is_replaced() -> None:
    """The first host has no configured peer, so it cannot tell from its options that it has one."""
    async with named_hosts(2) as lab:
        first, second = lab.hosts
        web, db = await new_container(lab, first, "web"), await new_container(lab, second, "db")
        with ExitStack() as held:
            probes = []
            for host, client, name in ((first, web, "db"), (second, db, "web")):
                await until(partial(dig, client, name), f"{name} is known")
                (server,) = await host.expose()
                probes.append(held.enter_context(probing(client.namespace.net_path, server, name)))
            here, there = probes

            async def until_more(outcome: str) -> None:
                before = here[outcome]
                await until(lambda: here[outcome] > before + 2, f"queries are {outcome}")

            with killed(first, "control"):
                await until_more(DROPPED)
            await until_more(ANSWERED)
            with killed(first, "router"):  # as when a change goes back in the routers' handover
                await until_logged(first, "router gone")
                os.kill(*first.pids("control"), WITHDRAW)
                await until_more(DROPPED)
            await until_more(ANSWERED)
            await first.hand_over(await first.stand_by(peers=[]))
            await until_more(ANSWERED)
        assert (here.denied(), there.denied()) == ({}, {})

        for host in lab.hosts:
            await host.stop_weft()
        assert "weave_dns" not in (await first.run("nft", "list tables")).stdout
        await first.start_weft(peers=[], attach=False)
        response = await web.run("dig", "+time=20", "+tries=1", "db.weave.local")
        assert "NXDOMAIN" in response.stdout, "a node whose peers are down has to deny"


@pytest.mark.daily
async def test_names_go_with_their_container_and_their_host() -> None:
    async with named_hosts(3) as lab:
        first, second, third = lab.hosts
        web = await new_container(lab, second, "web")
        await new_container(lab, third, "lost")
        await first.ask_weft("dns-add", "192.0.2.9", "-h", "printer")

        async def all_know(*names: str) -> bool:
            try:
                return all([await names_of(host) == set(names) for host in lab.hosts if host.weft])
            except httpx.HTTPError:  # control restarts
                return False

        await until(lambda: all_know("web", "lost", "printer"), "all names everywhere")
        web.end()
        took_s = await until(lambda: all_know("lost", "printer"), "it is gone")
        print(f"the name of an ended container was gone after {took_s:.2f} s")
        assert took_s < 2.0
        # control restarts: names of the living, and those given by hand, are there again
        first.kill_control()
        third.kill_control()
        await until(lambda: all_know("lost", "printer"), "the same names")
        lab.split([third], [first, second])  # as if its plug was pulled
        await third.kill_weft()
        took_s = await until(
            lambda: all_know("printer"), "the host's names are gone", timeout_s=90.0
        )
        print(f"the names of a dead host were gone after {took_s:.0f} s")
        assert took_s < 65.0


async def test_a_replaced_weave_net_host_resolves_names_as_before() -> None:
    """Containers of Weave Net ask the address of Docker's bridge, and Docker knows their names."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        await start_names(second, "--ipalloc-range", RANGE)
        await weave_net_was_here(first)
        first.ip("link add docker0 type bridge", "addr add 172.17.0.1/16 dev docker0")
        path = f"{first.state_prefix}data.db"
        store = f"mkdir -p {Path(path).parent} && cat > {path}"
        await first.run("sh", "-c", store, stdin=bolt_file(VALUES))
        found = {
            "Id": CONTAINER,
            "Name": "/proud_name",
            "State": {"Pid": 1},
            "Config": {"Hostname": "db", "Domainname": "weave.local"},
        }
        with docker_at(lab.namespaces.run_path / "docker.sock", {CONTAINER: found}):
            await start(first, second.address, adopt=True)
            await first.wait_established(1)

            async def known() -> bool:
                return await names_of(second) == {"db", "proud_name"}

            await until(known, "its names are known elsewhere")
        assert "10.40.0.2" in await dig(first, "@172.17.0.1", "db.weave.local")


async def test_a_name_is_looked_up_on_a_host_without_an_address() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await host.start_weft(peers=[], attach=False)
        web = lab.new_guest(host, "web")
        await web.attach()
        assert await host.ask_weft("dns-lookup", "web") == f"{web.address}\n"
        with pytest.raises(CommandError, match="run 'weft expose --outbound-only'"):
            await host.ask_weft("dns-lookup", "nobody")
