"""Tests of Docker networks on two hosts that each run a real dockerd.

Ref: docs/guides/docker.md, docs/protocol/docker.md.
"""

from __future__ import annotations

import json
from ipaddress import IPv4Address, IPv4Network

import pytest

from tests.docs.pages import Page
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, prepare_host, start_dockers
from tests.runtimes.docker_driver import (
    SERVER,
    address_of,
    fetch,
    until_clean,
    until_named,
    until_network,
)
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio, pytest.mark.xdist_group("docker-driver")]


@pytest.fixture(scope="module")
async def dockers(anyio_backend):
    """Two hosts; the first has Docker before its node, the second only afterwards."""
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await prepare_host(second)
        (early,) = await start_dockers(first)
        await lab.start_weft()
        (late,) = await start_dockers(second)
        for docker in (early, late):
            await until_network(docker)
        yield early, late


@pytest.fixture
async def pair(dockers):
    """Give a test the hosts, and check that its containers leave nothing behind."""
    yield dockers
    for docker in dockers:
        if containers := (await docker("ps", "-aq")).split():
            await docker("rm", "-f", *containers)
        await docker("network", "prune", "-f", "--filter=label=test")
    for docker in dockers:
        await until_clean(docker)


async def create(docker, name, *options):
    both = ("-d", "weave", "--ipam-driver=weave", "--label=test")
    await docker("network", "create", *both, *options, name)


async def test_the_first_instruction_reaches_another_host_by_name(pair):
    first, second = pair
    ident = await first("run", "-d", "--net=weave", "--name=db", "--network-alias=store", *SERVER)
    address = await address_of(first, "db")
    await until_named(second, "store", address)
    for name in ("db", "store", "db.weave.local"):
        assert await second("run", "--rm", "--net=weave", IMAGE, *fetch(name)) == ident[:12]
    shown = json.loads(await first("inspect", "-f", "{{json .NetworkSettings.Networks}}", "db"))
    listed = await first.host.ask_weft("ps")
    assert f"{ident[:12]} {shown['weave']['MacAddress']} {address}/12" in listed
    assert await first.host.audit() == {"Leaks": [], "Problems": [], "Unattached": [], "Notes": []}
    setting = "/proc/sys/net/ipv4/neigh/ethwe0/base_reachable_time_ms"
    assert await first("exec", "db", "cat", setting) == "5000"
    assert "224.0.0.0/4 dev ethwe0" in await first("exec", "db", "ip", "route")


def _knock(router, seconds):
    """Return a command that prints a router's greeting, which a client that has hung up misses."""
    return ("sh", "-c", f"sleep {seconds} | nc -w{seconds} {router} 6783")


async def test_published_ports_and_outbound_access(pair):
    first, second = pair
    ident = await first("run", "-d", "--net=weave", "--name=web", "-p", "8080:80", *SERVER)
    assert "0.0.0.0:8080" in await first("port", "web", "80")
    outside = fetch(f"{first.host.address}:8080")
    assert await second("run", "--rm", "--net=weave", IMAGE, *outside) == ident[:12]
    for router in (first.host.address, second.host.address):
        knock = _knock(router, 1)
        assert await first("exec", "web", *knock, check=False) == "", "it gets no greeting"
    knock = _knock(second.host.address, 5)
    assert "weave" in await first("run", "--rm", IMAGE, *knock), "as one on docker0 does"
    await create(second, "closed", "--internal", "--subnet=10.40.9.0/24")
    refused = await second.run("run", "--rm", "--net=closed", IMAGE, *outside, check=False)
    assert "Network is unreachable" in refused.stderr


async def test_subnets_separate_applications_and_their_names(pair):
    first, second = pair
    served = {}
    for name, subnet in (("prod", "10.40.1.0/24"), ("test", "10.40.2.0/24")):
        for docker in pair:
            await create(docker, name, f"--subnet={subnet}")
        options = (f"--net={name}", f"--name={name}-db", "--network-alias=db")
        served[name] = await first("run", "-d", *options, *SERVER)
        await until_named(second, f"{name}-db.{name}", await address_of(first, f"{name}-db", name))
    for name, ident in served.items():
        four_times = ("sh", "-c", "for i in 1 2 3 4; do wget -qO- http://db/hostname; done")
        said = await second("run", "--rm", f"--net={name}", IMAGE, *four_times)
        assert said.split() == [ident[:12]] * 4


async def test_chosen_addresses(pair):
    first, second = pair
    options = ("--subnet=10.40.3.0/24", "--ip-range=10.40.3.128/28", "--gateway=10.40.3.254")
    for docker in pair:
        await create(docker, "app", *options, "-o", "com.docker.network.driver.mtu=1300")
    chosen = ("--net=app", "--ip=10.40.3.7")
    await first("run", "-d", *chosen, "--mac-address=02:00:00:00:03:07", "--name=fixed", *SERVER)
    await first("restart", "fixed")
    inside = await first("exec", "fixed", "sh", "-c", "ip address show ethwe0; ip route")
    for text in ("10.40.3.7/24", "02:00:00:00:03:07", "mtu 1300", "default via 10.40.3.254"):
        assert text in inside
    twice = await second.run("run", "--rm", *chosen, IMAGE, "true", check=False)
    assert "by container fixed; give another --ip" in twice.stderr
    assert "--ipam-driver" not in twice.stderr
    await second("run", "-d", "--net=app", "--name=any", *SERVER)
    assert IPv4Address(await address_of(second, "any", "app")) in IPv4Network("10.40.3.128/28")
    assert await second("exec", "any", *fetch("10.40.3.7"))


async def test_connect_and_disconnect_keep_the_names_of_other_networks(pair):
    first, second = pair
    await first("network", "create", "--label=test", "local")
    near = await first("run", "-d", "--net=local", "--name=near", *SERVER)
    await create(first, "more", "--subnet=10.40.4.0/24")
    for docker in pair:
        await create(docker, "shared", "--subnet=10.40.7.0/24")
    far = await second("run", "-d", "--net=shared", "--name=far", *SERVER)
    await first("run", "-d", "--net=local", "--network-alias=private", "--name=proxy", *SERVER)
    await until_named(first, "far.shared", await address_of(second, "far", "shared"))
    await first("network", "connect", "--alias=front", "shared", "proxy")
    await first("network", "connect", "more", "proxy")
    assert await first("exec", "proxy", *fetch("far")) == far[:12]
    assert await first("exec", "proxy", *fetch("near")) == near[:12]
    await until_named(second, "front.shared", await address_of(first, "proxy", "shared"))
    await first("rename", "proxy", "door")
    await until_named(second, "door.shared", await address_of(first, "door", "shared"))
    await until_named(second, "proxy.shared", "")
    await until_named(second, "private.shared", "")
    await first("rename", "door", "proxy")

    for network in ("shared", "more"):
        await first("network", "disconnect", network, "proxy")
    assert "ethwe" not in await first("exec", "proxy", "ip", "link")
    assert await first("exec", "proxy", *fetch("near")) == near[:12]
    await until_clean(first)
    await until_named(second, "front.shared", "")


async def test_a_network_without_the_ipam_driver_gets_it(pair):
    async def has_ours(docker, name):
        shown = await docker("network", "inspect", "-f", "{{.IPAM.Driver}}", name, check=False)
        return shown == "weave"

    addresses = set()
    for docker in pair:
        await docker(
            "network", "create", "-d", "weave", "--label=test", "--subnet=10.40.5.0/24", "a"
        )
        await until(lambda docker=docker: has_ours(docker, "a"), "the network is ours")
        await docker("run", "-d", "--net=a", "--name=one", *SERVER)
        addresses.add(IPv4Address(await address_of(docker, "one", "a")))
    assert len(addresses) == 2
    assert all(each in IPv4Network("10.40.5.0/24") for each in addresses)
    await docker("network", "create", "-d", "weave", "--label=test", "b")
    await until(lambda: has_ours(docker, "b"), "the network is ours")
    assert "/22 " in await docker("run", "--rm", "--net=b", IMAGE, "ip", "address", "show", "eth0")


async def test_mistakes_are_named(pair):
    docker, _ = pair
    ours = ("--ipam-driver=weave", "--subnet=10.40.6.0/24")
    mistakes = {
        ("--ipam-driver=weave", "--subnet=11.0.77.0/24"): "choose a subnet of 10.32.0.0/12",
        ("--subnet=11.0.77.0/24",): "choose a subnet of 10.32.0.0/12",
        ("--ipam-driver=weave", "--subnet=172.17.3.0/24"): "172.17.0.0/16 by docker0",
        (*ours, "--ipv6", "--subnet=fd00:1::/64"): "without --ipv6",
        (*ours, "--aux-address=nas=10.40.6.9"): "--ip-range",
        (*ours, "-o", "works.weave.multicast=maybe"): "neither true nor false",
        (*ours, "-o", "com.docker.network.driver.mtu=big"): "not a number",
        (*ours, "-o", "com.docker.network.bridge.enable_icc=false"): "enable_icc=false is not",
        (*ours, "--ipam-opt=a=b"): "IPAM option a is not",
        (*ours, "--subnet=10.40.8.0/24"): "one subnet of each family",
    }
    await docker.host.expose()
    for options, remedy in mistakes.items():
        done = await docker.run("network", "create", "-d", "weave", *options, "bad", check=False)
        assert remedy in done.stderr
    await create(docker, "good")  # although the host has a route into the range
    done = await docker.run("run", "--net=name=good,driver-opt=a=b", IMAGE, "true", check=False)
    assert "endpoint option a is not" in done.stderr
    await docker.host.hide()


async def test_the_guide(pair):
    first, second = pair
    (serve, client), (network,) = Page("guides/docker.md").blocks()
    await first("tag", IMAGE, "busybox")
    await second("tag", IMAGE, "busybox")
    ident = await first(*serve.split()[1:])
    await until_named(second, "web1", await address_of(first, "web1"))
    assert await second(*client.split()[1:]) == ident[:12]
    await first(*network.split()[1:-1], "--label=test", "shop")


async def test_denies_in_docker_user_hold(pair):
    for docker in pair:
        host = docker.host
        for name in ("open", "denied"):
            await docker("run", "-d", "--net=weave", f"--name={name}", *SERVER)
        allowed, denied = [await address_of(docker, name) for name in ("open", "denied")]
        assert "packet-filter" not in str((await host.report())["WarningDetails"])
        # dockerd sets this policy only if it has to switch forwarding on
        await host.run("iptables", "-P", "FORWARD", "DROP")
        rule = ("DOCKER-USER", "-d", denied, "-j", "DROP")
        await host.run("iptables", "-I", *rule)

        async def is_named(host=host) -> bool:
            return "DOCKER-USER: the rule" in str((await host.report())["WarningDetails"])

        await until(is_named, "the deny is named")
        ping = ("exec", "open", "ping", "-c1", "-W1", denied)
        assert (await docker.run(*ping, check=False)).returncode
        assert await docker("run", "--rm", "--net=weave", IMAGE, *fetch(allowed))
        await host.run("iptables", "-D", *rule)
        assert await docker("exec", "open", *fetch(denied))

        async def is_forgotten(is_named=is_named) -> bool:
            return not await is_named()

        await until(is_forgotten, "the warning is gone")


async def test_names_belong_to_endpoints(pair):
    first, second = pair
    for docker in pair:
        await create(docker, "mail", "--internal")
    await second("network", "create", "--label=test", "wiki")
    names = ("--name=smtp", "--network-alias=db", "--hostname=mx.example.org")
    ident = await first("run", "-d", "--net=mail", *names, *SERVER)
    await second("run", "-d", "--net=wiki", "--name=db", "-p", "53:53/udp", *SERVER)
    await second("run", "-d", "--net=mail", "--name=web", "--link=smtp:relay", *SERVER)
    remote, local = await address_of(first, "smtp", "mail"), await address_of(second, "db", "wiki")
    pid = await second("inspect", "-f", "{{.State.Pid}}", "web")

    async def resolves(name, *wanted):
        async def is_so():
            dig = ("dig", "+short", "+tries=1", "@127.0.0.11", *name.split())
            done = await second.host.run("nsenter", "-n", "-t", pid, *dig, check=False)
            return done.stdout.split() == list(wanted)

        await until(is_so, f"{name} is {wanted}")

    for name in ("db", "SMTP.mail", "mx.example.org", ident[:12], "relay"):
        await resolves(name, remote)
    await resolves(f"-x {remote}", "smtp.mail.")
    await second("network", "connect", "wiki", "web")
    await resolves("db", local)
    await resolves("smtp", remote)
    await second("network", "disconnect", "wiki", "web")
    await resolves("db", remote)
    await first("rename", "smtp", "post")
    await resolves("post", remote)
    await resolves("smtp")
    assert await second.host.ask_weft("dns-lookup", "post.mail.weave.local") == f"{remote}\n"
