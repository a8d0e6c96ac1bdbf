"""Tests of the Docker driver after the node or dockerd dies, and after Weave Net's plugin.

Ref: docs/protocol/docker.md#recovery.
"""

from __future__ import annotations

import json
import socket
import sys
from base64 import b64decode
from functools import partial

import anyio
import pytest

from tests.nameserver.probe import ANSWERED, DROPPED, outcome, probing
from tests.netns.stopping import killed
from tests.releases import PREVIOUS, built
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, start_dockers
from tests.runtimes.docker_driver import (
    SERVER,
    address_of,
    allocated,
    fetch,
    until_clean,
    until_named,
    until_network,
)
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.ipam.address import Cidr
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.linux.netns import Netns
from weftnet.migration.weave_file import WeaveState
from weftnet.nameserver.embedded import DOCKERS

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]


@pytest.fixture
async def docker(monkeypatch):
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")
    async with Lab(2, containers=0) as lab:
        (made,) = await start_dockers(lab.hosts[0])
        await made.host.start_weft(peers=[])
        await until_network(made)
        yield made


async def call(docker, name, **body):
    """Make a call of the protocol, as a dockerd would that dies right afterwards."""
    to = ("--unix-socket", "/run/docker/plugins/weave.sock", f"http://localhost/{name}")
    return json.loads((await docker.host.run("curl", "-fsS", "-d", json.dumps(body), *to)).stdout)


async def until_serves(docker, name):
    """Wait until a container runs and has its name, and fetch from it by that."""

    async def runs():
        return await docker("inspect", "-f", "{{.State.Running}}", name) == "true"

    await until(runs, f"{name} runs")
    await until_named(docker, name, await address_of(docker, name))
    assert await docker("run", "--rm", "--net=weave", IMAGE, *fetch(f"{name}.weave.local"))


@pytest.mark.daily
async def test_names_and_endpoints_outlast_the_node(docker):
    host = docker.host
    for name in ("db", "web"):
        await docker("run", "-d", "--net=weave", f"--name={name}", *SERVER)
    await until_serves(docker, "web")
    await host.kill_weft()
    serves = partial(docker, "exec", "web", *fetch("db"), check=False)
    await until(serves, "Docker's own resolver takes over from a node that does not return")
    await host.start_weft(peers=[])
    assert await docker("exec", "web", *fetch("db.weave.local"))
    await docker("rm", "-f", "db", "web")
    await until_clean(docker)


@pytest.mark.daily
async def test_containers_start_through_handovers(docker):
    host, is_done = docker.host, False

    async def start_containers():
        while not is_done:
            await docker("run", "--rm", "--net=weave", IMAGE, "true")

    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(start_containers)
        for _ in range(3):
            await host.hand_over(await host.stand_by(peers=[]))
            await docker("run", "--rm", "--net=weave", IMAGE, "true")
        is_done = True
    await until_clean(docker)


@pytest.mark.daily
async def test_nothing_leaks_when_dockerd_is_killed(docker):
    await docker("run", "-d", "--net=weave", "--name=db", "--restart=always", *SERVER)
    await docker("run", "-d", "--net=weave", "--name=job", *SERVER)
    pool = "weave-10.32.0.0/12-10.32.0.0/12"
    await call(docker, "IpamDriver.RequestAddress", PoolID=pool)
    given = await call(docker, "IpamDriver.RequestAddress", PoolID=pool)
    names = {"NetworkID": "1" * 64, "EndpointID": "2" * 64}
    await call(docker, "NetworkDriver.CreateEndpoint", **names, Interface=given)
    assert len(await allocated(docker)) == 4
    await docker.kill()
    await docker.host.kill_weft()
    await docker.host.start_weft(peers=[])
    await docker.start()
    await until_serves(docker, "db")

    async def only_db():
        return await allocated(docker) == [f"{await address_of(docker, 'db')}/12"]

    await until(only_db, "only db has an address")
    await docker("rm", "-f", "db")
    await until_clean(docker)


@pytest.mark.daily
async def test_docker_starts_without_the_node_and_its_containers_follow(docker):
    await docker("run", "-d", "--net=weave", "--name=db", "--restart=always", *SERVER)
    await docker("run", "-d", "--net=weave", "--name=off", "--restart=unless-stopped", *SERVER)
    await docker("stop", "off")
    await docker("run", "-d", "--name=other", "--restart=always", *SERVER)
    await docker.stop()
    await docker.host.stop_weft()
    await docker.start()
    assert await docker("ps", "--format={{.Names}}") == "other"
    await docker.host.start_weft(peers=[])
    await until_serves(docker, "db")
    assert sorted((await docker("ps", "--format={{.Names}}")).split()) == ["db", "other"]


async def test_endpoints_of_weave_nets_plugin_are_adopted(docker):
    host = docker.host
    ident = await docker("run", "-d", "--net=weave", "--name=db", *SERVER)
    address = await address_of(docker, "db")
    endpoint = await docker("inspect", "-f", "{{.NetworkSettings.Networks.weave.EndpointID}}", "db")
    await host.stop_weft()
    # as Weave Net leaves it: another name, no alias, no records, and the address as its own ident
    port = f"vethwl{endpoint[:9]}"
    host.ip(f"link set vethwepl{endpoint[:7]} down", f"link set vethwepl{endpoint[:7]} name {port}")
    await host.run("ip", "link", "set", port, "alias", "", "up")
    changes = (
        "DELETE FROM attachment; DELETE FROM setting WHERE key GLOB 'names:*'; "
        f"UPDATE ipam_owned SET ident = '{address}'"
    )
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
    await host.run(sys.executable, "-c", script, f"{host.state_prefix}data.db", changes)

    with socket.socket(socket.AF_UNIX) as plugin:  # which ends only after the node has started
        plugin.bind(str(host.run_path / "docker/plugins/weavemesh.sock"))
        plugin.listen()
        await host.start_weft("--adopt", peers=[])
        assert "the Docker driver does not run" in await host.weft_status()
    await until_serves(docker, "db")
    assert "the Docker driver does not run" not in await host.weft_status()

    async def only_db():  # the address of the client is released after Docker has removed it
        return await allocated(docker) == [f"{address}/12"]

    await until(only_db, "only db has an address")
    assert ident[:12] in await host.ask_weft("ps")
    await docker("restart", "db")
    await until_serves(docker, "db")
    await docker("rm", "-f", "db")
    await until_clean(docker)


@pytest.mark.daily
async def test_a_rollback_leaves_its_state_where_weave_launch_mounts_it(docker):
    host = docker.host
    await docker("run", "-d", "--net=weave", "--name=db", *SERVER)
    await docker("network", "create", "-d", "weave", "shop")
    await docker("run", "-d", "--net=shop", "--name=web", *SERVER)
    ident = await docker("run", "-d", "--name=by-hand", *SERVER)
    await host.ask_weft("attach", "by-hand")
    places = (f"--db-prefix={host.state_prefix}", f"--control-socket={host.control_socket}")
    argv = (*weft_argv(), "hand-back", "--no-fastdp", *places, "--plugin-dir=/run/none")
    claims = ("curl", "-fsS", "-XPOST", "--unix-socket", host.http_socket)

    mtu = ("exec", "db", "cat", "/sys/class/net/ethwe0/mtu")
    usual = await docker(*mtu)

    async def has_usual_mtu():
        return await docker(*mtu) == usual

    for turn in ("first", "second"):  # without the container weavedb, and with it
        await host.run(*claims, f"http://localhost/ip/{turn}")
        in_use = set(await allocated(docker))
        done = await host.run(*argv, env=weft_environment())
        assert not await has_usual_mtu()
        assert f"({turn})" in done.stderr
        assert "(by-hand)" not in done.stderr
        if turn == "first":
            assert "no longer isolated: shop\n" in done.stderr
            assert "not attached again at their next start: by-hand\n" in done.stderr
        mounted = ("run", "--rm", "--net=none", "--volumes-from=weavedb", IMAGE)
        content = b64decode(await docker(*mounted, "base64", "/weavedb/weavedata.db"))
        left = WeaveState.decode(content).allocations
        assert {str(Cidr(each.addr, each.prefix_len)) for each in left} == in_use
        assert {ident, turn, await address_of(docker, "db")} <= {each.ident for each in left}

        await host.stop_weft()
        volume = await docker("inspect", "-f", "{{(index .Mounts 0).Source}}", "weavedb")
        await host.start_weft("--adopt", f"--adopt-db={volume}/weavedata.db", peers=[])
        await until_serves(docker, "db")
        assert in_use <= set(await allocated(docker))
        await until(has_usual_mtu, "db has the MTU of new containers again")


@pytest.mark.daily
async def test_reset_removes_the_networks(docker):
    host = docker.host
    await docker("run", "-d", "--net=weave", "--name=db", *SERVER)
    places = (f"--db-prefix={host.state_prefix}", f"--control-socket={host.control_socket}")
    argv = (*weft_argv(), "reset", "--force", "--http-addr", host.http_socket, *places)
    done = await host.run(*argv, env=weft_environment(), timeout_s=120)
    assert "These containers will lose their connection: db\n" in done.stderr
    assert "weave" not in await docker("network", "ls")
    assert await docker("ps", "--format={{.Names}}") == "db"
    assert not [*host.run_path.glob("docker/plugins/*.sock")]


@pytest.mark.daily
@pytest.mark.parametrize("release", [None, PREVIOUS], ids=["current", "previous"])
async def test_no_name_is_denied_until_the_node_stops_for_good(release):
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        (docker,) = await start_dockers(first)
        first.code = release and await built(release)
        await lab.start_weft()
        await until_network(docker)
        await lab.new_guest(second, "db").attach()
        await docker("run", "-d", "--net=weave", "--name=web", *SERVER)
        path = docker.netns_path(json.loads(await docker("inspect", "web"))[0])

        def query(name):
            with Netns.open(path) as netns:
                return netns.run(lambda: outcome(DOCKERS, name))

        async def replace(*options):
            await first.hand_over(await first.stand_by(*options, peers=[second.address]))

        await until(lambda: query("db") == ANSWERED, "db is known")
        with probing(path, DOCKERS, "db") as outcomes:
            first.code = None
            await replace()
            await until(lambda: query("db") == ANSWERED, "the successor serves")
            with killed(first, "control"):
                await until(lambda: outcomes[DROPPED] > 2, "queries are dropped")
            await until(lambda: query("db") == ANSWERED, "control has returned")
        assert outcomes.denied() == {}

        async def has_table():
            listed = await anyio.run_process(["nsenter", f"--net={path}", "nft", "list tables"])
            return b"weave_dns" in listed.stdout

        await replace("--no-dns")
        assert not await has_table()
        await replace()
        assert await has_table()
        await first.stop_weft()
        assert not await has_table()
        await until(lambda: query("web") == ANSWERED, "Docker's resolver serves")
