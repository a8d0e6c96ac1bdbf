"""Tests that a Compose project behaves on two Weftnet hosts as on one host with ordinary bridges.

``WEFT_SEEDS=1,2,3`` runs the whole life cycle of other random projects. Odd seeds are dual stack.

Ref: docs/guides/networks.md.
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.runtimes import docker, netavark
from tests.runtimes.differential.comparison import Comparison, PodmanComparison, gather
from tests.runtimes.differential.observation import connections, host_address
from tests.runtimes.differential.projects import generate
from tests.runtimes.differential.sites import Compose, PodmanSite, RuntimeSite
from tests.runtimes.docker_driver import until_network
from tests.runtimes.host import RuntimeLabHost, wait_for_cleanup
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*docker.NEEDS_DOCKER, *netavark.NEEDS_PODMAN_5, pytest.mark.anyio, pytest.mark.daily]

SEEDS = [int(each) for each in os.environ.get("WEFT_SEEDS", "2,3").split(",")]
#: A short life has no dead host, and probes connections and names only once after the start.
LIVES = [
    pytest.param(1, False, id="short"),
    *(pytest.param(seed, True, id=f"whole-{seed}") for seed in SEEDS),
]
_DRIVERS = ("weave", "weave", "bridge")


@pytest.mark.parametrize(("seed", "whole"), LIVES)
async def test_docker(seed, whole):
    async with Lab(4, containers=0) as lab:
        dockers = await docker.start_dockers(*lab.hosts[:3])
        shown = await dockers[0]("version", "--format={{.Server.Version}}")
        version = tuple(map(int, shown.split(".")[:2]))
        # an older Docker gives its bridges neither IPv6 subnets nor IPv6 rules
        ipv6 = seed % 2 == 1 and version >= (27, 0)
        await _start_nodes(lab, ipv6)
        for each in dockers[:2]:
            await until_network(each)
        *sites, reference = (Compose(*each, ipv6) for each in zip(dockers, _DRIVERS, strict=True))
        both = Comparison(sites, reference, lab.hosts[3], version)
        await _live(both, generate(seed), whole)
        if whole:
            await _restart_dockerd(both)
            await _lose_a_host(both, lab)


@pytest.mark.xdist_group("netavark")  # all of root's podmans share one aardvark-dns
@pytest.mark.parametrize(("seed", "whole"), LIVES)
async def test_podman(seed, whole):
    ipv6 = seed % 2 == 1
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(4, containers=0) as lab:
            await _start_nodes(lab, ipv6)
            podmans = [
                netavark.Podman5(
                    RuntimeLabHost(host, Path(directory, host.name)), with_driver=index < 2
                )
                for index, host in enumerate(lab.hosts[:3])
            ]
            *sites, reference = (
                PodmanSite(*one, ipv6) for one in zip(podmans, _DRIVERS, strict=True)
            )
            both = PodmanComparison(sites, reference, lab.hosts[3])
            try:
                await _live(both, generate(seed), whole)
                if whole:
                    await _lose_a_host(both, lab)
            finally:
                for each in podmans:
                    each.clear()
                    wait_for_cleanup(each.node)


async def _start_node(host, other, ipv6):
    options = ["--ipalloc-range6=fd00:32::/56"] if ipv6 else []
    await host.start_weft(*options, peers=[other.address])


async def _start_nodes(lab, ipv6):
    one, two = lab.hosts[:2]
    for host in lab.hosts if ipv6 else ():
        await host.run("sysctl", f"net.ipv6.conf.{host.uplink}.disable_ipv6=0")
        address = f"{host_address(host, 6)}/64"
        await host.run("ip", "address", "add", address, "dev", host.uplink, "nodad")
    await gather(_start_node(one, two, ipv6), _start_node(two, one, ipv6))
    await one.wait_established(1)


async def _live(both, services, whole):
    await both.apply(services, RuntimeSite.up)
    await both.check("the start", probe=True)
    if isinstance(both.reference, Compose):
        await _rules_of_the_operator(both)
        await _marks_of_the_operator(both)
        await _a_chain_of_the_operator(both)
    singles = sorted((one for one in services if one.is_single), key=lambda one: -len(one.links))
    for index, step in enumerate(("restart", "crash", "recreate")):
        service = singles[index % len(singles)]
        sites = (both.sites[service.host], both.reference)
        await gather(*(getattr(site, step)(service) for site in sites))
        await both.check(f"{step} of {service.containers[0]}", probe=whole)
    scaled = next(one for one in services if one.scale > 1)
    for scale in (3, 1):
        await both.apply([replace(scaled, scale=scale)], RuntimeSite.up)
        await both.check(f"scale {scale}", probe=whole)
    await _boot(both, probe=whole)
    first = list(both.sites[0].services.values())
    await both.apply([one for one in first if one.project == first[-1].project], RuntimeSite.down)
    await both.check("down on one host", probe=True)


async def _rules_of_the_operator(both):
    """Close and open the published ports in DOCKER-USER, by the addresses that Docker shows."""
    sites = (*both.sites, both.reference)

    async def set_rules(verdict, default):
        for site in sites:
            own = (one for one in (*both.ours, *both.theirs) if one.host is site.host)
            addresses = (each for one in own if verdict for each in one.addresses(4).values())
            rules = (
                "-m conntrack --ctstate ESTABLISHED -j RETURN",
                *(f"-d {each} -p tcp --dport 80 -j {verdict}" for each in addresses),
                f"-j {default}",
            )
            lines = "".join(f"-A DOCKER-USER {each}\n" for each in rules)
            text = f"*filter\n:DOCKER-USER -\n{lines}COMMIT\n"
            await site.host.run("iptables-restore", "--noflush", stdin=text.encode())

    async def nodes_have_reacted():
        listed = [await one.host.run("iptables", "-S", "DOCKER-USER") for one in both.sites]
        return all(each.stdout.count("weft weave") == 3 for each in listed)

    for verdict, default in (("DROP", "RETURN"), ("", "DROP"), ("RETURN", "DROP")):
        await set_rules(verdict, default)
        if default == "DROP":
            await until(nodes_have_reacted, "the overlay is exempt from the default")
        step = f"{verdict or 'no rule'} before {default} in DOCKER-USER"
        await both.check_ports(step, are_open=verdict == "RETURN")
    await set_rules("", "RETURN")


async def _marks_of_the_operator(both):
    """Overwrite the packet mark, and decide by its exact value in DOCKER-USER."""

    async def iptables(words):
        sites = (*both.sites, both.reference)
        return await gather(*(one.host.run("iptables", "-w", *words.split()) for one in sites))

    async def nodes_have_reacted():
        return all("weft weave" in one.stdout for one in (await iptables("-S DOCKER-USER"))[:-1])

    await iptables("-t mangle -A FORWARD -p tcp --dport 80 -j MARK --set-mark 5")
    await iptables("-I DOCKER-USER -m mark --mark 5 -j DROP")
    await both.check_ports("a deny by the mark", are_open=False)
    await iptables("-R DOCKER-USER 1 -j DROP")
    await iptables("-I DOCKER-USER -m conntrack --ctstate ESTABLISHED -j RETURN")
    await until(nodes_have_reacted, "the overlay is exempt from the default")
    await both.check_ports("a default drop of marked packets", are_open=False)
    await iptables("-I DOCKER-USER -m mark --mark 5 -j RETURN")
    await both.check_ports("an exception by the mark")
    await iptables("-F DOCKER-USER")
    await iptables("-t mangle -F FORWARD")


async def _a_chain_of_the_operator(both):
    """Close the published ports by the policy of a chain that Docker does not know."""

    async def nft(command):
        return await gather(
            *(one.host.run("nft", command) for one in (*both.sites, both.reference))
        )

    async def nodes_have_reacted():
        return all("weft weave" in each.stdout for each in (await nft("list table inet own"))[:-1])

    rules = "type filter hook forward priority 0; policy drop; ct state established accept"
    await nft(f"table inet own {{ chain forward {{ {rules}; }}; }}")
    await until(nodes_have_reacted, "the overlay is exempt from the policy")
    for are_open in (False, True):
        for version in both.versions:
            await both.check_ports("a chain with the policy drop", version, are_open=are_open)
        await nft("add rule inet own forward tcp dport 80 accept")
    await nft("delete table inet own")


async def _boot(both, *, probe):
    other, site = both.sites
    await gather(site.cut_power(), both.reference.cut_power())
    await _start_node(site.host, other.host, site.ipv6)
    await gather(site.boot(), both.reference.boot())
    await gather(site.until_all_run(), both.reference.until_all_run())
    await both.check("a power cut", probe=probe, renumbered=_unnamed(both, site))


def _unnamed(both, site):
    """Return the services whose containers the runtime does not name when it starts at boot."""
    return site.services.values() if isinstance(site, Compose) and both.release < (29, 0) else ()


async def _restart_dockerd(both):
    site = both.sites[1]
    await gather(site.restart_daemon(), both.reference.restart_daemon())
    await both.check("a restart of dockerd", probe=True, renumbered=_unnamed(both, site))


async def _lose_a_host(both, lab):
    alive, dead = both.sites
    moved = list(dead.services.values())

    def silences():
        return alive.host.weft.stderr().count("neighbour is silent")

    before = silences()
    lab.partition(alive.host, dead.host)
    await dead.host.kill_weft()
    await dead.power_off()
    if alive.ipv6:  # a fixed IPv6 address is refused while its container's host counts as reachable
        await until(lambda: silences() > before, "the host's death is noticed")
    await alive.up(moved)
    both.sites = [alive]

    async def has_forgotten():
        names = (await alive.host.report())["DNS"]
        entries = (names["Entries"] or []) + names.get("Entries6", [])
        return all(one["Tombstone"] or one["Origin"] != dead.host.peer_name for one in entries)

    await until(has_forgotten, "the names of the dead host expire", timeout_s=180)
    await both.check("a host's death", probe=True, renumbered=moved)

    lab.heal()
    await _start_node(dead.host, alive.host, dead.ipv6)
    await dead.boot()
    returned = []

    async def have_returned():
        returned[:] = await dead.running()
        return {one.name for one in returned} >= movable

    # a fixed address stays with the host that has it
    movable = {
        name
        for one in moved
        if not any(link.address for link in one.links)
        for name in one.containers
    }
    await until(have_returned, f"{movable} run again")
    await both.check("a host's return", probe=False)
    containers = [*both.ours, *map(_renamed, returned)]
    for version in both.versions:
        addresses = [each for one in containers for each in one.addresses(version).values()]
        assert len(set(addresses)) == len(addresses), sorted(addresses)
        await _until_neighbours_connect(containers, both.lan, version)


def _renamed(container):
    return replace(container, described=container.described | {"Name": f"former {container.name}"})


async def _until_neighbours_connect(containers, lan, version):
    missing = {
        f"{client.name} to {server.name} on {network}: {server.name} accepts, sees the client"
        for client in containers
        for server in containers
        for network in client.addresses(version).keys() & server.addresses(version).keys()
    }

    async def all_connect():
        missing.difference_update(await connections(containers, lan, version, 80))
        return not missing

    try:
        await until(all_connect, "both parts reach each other")
    finally:
        assert not missing
