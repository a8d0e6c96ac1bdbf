"""Tests of the table in SECURITY.md: one test for each column, run in each security mode."""

from __future__ import annotations

import socket
from dataclasses import dataclass

import pytest

from tests.netns.security.senders import COUNT, PORTS, injected
from tests.netns.support import PASSWORD, netns, stray_host
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node

pytestmark = netns()

STRANGER = "10.99.0.200"
TRUSTED = ("--trusted-subnets", "10.99.0.0/29")
NOBODY = 65534


@dataclass(frozen=True)
class Mode:
    """A row: how the nodes start, and what the table promises."""

    options: tuple[str, ...] = ()
    password: str | None = None
    unencrypted: bool = True
    containers_spoof: bool = True
    keys: bool = False


MODES = {
    "no password": Mode(),
    "host keys": Mode(keys=True, unencrypted=False),
    "password": Mode(password=PASSWORD, unencrypted=False),
    "trusted subnets": Mode(TRUSTED, PASSWORD),
    "port security": Mode(("--port-security", *TRUSTED), PASSWORD, containers_spoof=False),
}


@dataclass
class SecurityModeLab:
    mode: Mode
    lab: Lab
    stranger: Node
    victim: Guest
    container: Guest

    async def injects(self, sender: Node, **how: str) -> set[int]:
        """Return how many frames get through, on each path."""
        return {await injected(self.lab, sender, path, self.victim, **how) for path in PORTS}


@pytest.fixture(scope="module", params=MODES)
async def network(request, anyio_backend):
    mode = MODES[request.param]
    async with Lab(3, containers=0) as lab:
        first, second, _ = lab.hosts
        await first.start_weft(*mode.options, peers=[], password=mode.password)
        joining = ["--join", await first.invite()] if mode.keys else [first.address]
        await second.start_weft(*mode.options, *joining, peers=[], password=mode.password)
        await lab.converged(first, second, overlay="fastdp" if mode.unencrypted else "sleeve")
        victim, container = (lab.new_guest(host, f"c{host.index}") for host in (first, second))
        await victim.attach()
        await container.attach()
        second.sysctl({"net/ipv4/ip_forward": 1})
        container.ip(f"route add default via {(await second.expose())[0]}")
        assert (await container.ping(first.address, wait_s=10.0)).ok
        stranger = lab.new_node("stranger")
        stray_host(lab.switch, stranger, STRANGER)
        yield SecurityModeLab(mode, lab, stranger, victim, container)


async def test_a_stranger_on_the_underlay(network: SecurityModeLab) -> None:
    mode, (first, second, third) = network.mode, network.lab.hosts
    assert await network.injects(network.stranger) == {0}
    by_forgery = await network.injects(network.stranger, posing_as=second.address)
    assert by_forgery == {COUNT if mode.unencrypted else 0}

    with first.capture() as underlay:
        ping = ("ping", "-c2", "-i.1", "-p", b"secret".hex(), network.victim.ipv4)
        await network.container.run(*ping)
        assert any(b"secret" in each.data for each in underlay.packets()) == mode.unencrypted

    await third.start_weft("--no-discovery", peers=[first.address])

    async def is_decided() -> bool:
        return any(each["State"] in ("established", "failed") for each in await third.connections())

    await until(is_decided, "the first host admits or refuses it")
    names = {each["Name"] for each in (await first.report())["Router"]["Peers"]}
    assert (third.peer_name in names) == (mode.password is None and not mode.keys)
    await third.stop_weft()


async def test_a_container(network: SecurityModeLab) -> None:
    container, victim = network.container, network.victim
    assert await network.injects(container) == {0}
    for host in network.lab.hosts[:2]:
        with pytest.raises(TimeoutError):
            container.call(lambda to=host.address: socket.create_connection((to, 6783), 0.5))

    container.ip("address add 10.47.0.9/12 dev ethwe")
    with victim.capture("ethwe") as capture:
        await container.run("ping", "-c3", "-i.1", "-W.5", "-I10.47.0.9", victim.ipv4, check=False)
        seen = any(bytes([10, 47, 0, 9]) in each.data for each in capture.packets())
    assert seen == network.mode.containers_spoof
    container.ip("address del 10.47.0.9/12 dev ethwe")


async def test_a_local_user(network: SecurityModeLab) -> None:
    """Its UDP socket has the host's address, and needs no privilege."""
    first, second, _ = network.lab.hosts
    assert await network.injects(second) == {COUNT if network.mode.unencrypted else 0}

    user = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    request = ("curl", "-sf", "-X", "POST", "--unix-socket", first.http_socket, "http://weft/ip/x")
    assert (await first.run(*user, *request, check=False)).returncode != 0
    await first.run(*request)
