"""Tests of nodes that take their names and peers from a peers file, and reread it on SIGHUP."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from tests.cni.calls.runtime import STUB, Pod
from tests.netns.containers.cni_calls import call
from tests.netns.support import PASSWORD, Pinging, netns, until_logged
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns(200)

REFUSAL = "not a neighbour in the peers file"


def peers_file(hosts: Sequence[Host], links: Iterable[tuple[Host, Host]] = ()) -> str:
    """Return the text of a peers file."""
    parts = [
        f'[[peer]]\nname = "{host.peer_name}"\nnickname = "{host.name}"\n'
        f'address = "{host.address}"\n'
        for host in hosts
    ]
    parts += (f'[[link]]\nbetween = ["{one.name}", "{other.name}"]\n' for one, other in links)
    return "\n".join(parts)


async def start_listed(lab: Lab, text: str = "", password: str | None = None) -> None:
    """Start all nodes with a peers file, by default that of a full mesh."""
    for host in lab.hosts:
        path = host.write_peers(text or peers_file(lab.hosts))
        await host.start_weft("--static", path, password=password)
    await lab.wait_connected()
    await lab.converged()


def _drop_option(host: Host, option: str) -> None:
    argv = host.launch_argv()
    del argv[argv.index(option) : argv.index(option) + 2]
    host.launch_argv = lambda **_: argv  # type: ignore[method-assign]


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """Connect three hosts by a peers file."""
    async with Lab(3) as built:
        await start_listed(built)
        yield built


def _reload(host: Host, peers: str) -> None:
    host.write_peers(peers)
    assert host.weft is not None
    host.weft.kill(signal.SIGHUP)


async def _has_neighbours(host: Host, *others: Host) -> bool:
    found = {each["Name"] for each in await host.connections() if each["State"] == "established"}
    return found == {each.peer_name for each in others}


async def _advises(host: Host, text: str) -> bool:
    return any(text in each for each in (await host.report())["Warnings"])


@pytest.mark.smoke
async def test_a_peer_is_removed_and_added_again(lab: Lab) -> None:
    c1, c2, c3 = lab.containers
    h1, h2, h3 = lab.hosts
    async with Pinging(c1, c2) as ping:
        for host in (h1, h2):
            _reload(host, peers_file([h1, h2]))
        await until(lambda: _has_neighbours(h1, h2), "the removed peer is disconnected")
        # The removed peer still lists this host, and dials it.
        await until_logged(h1, "peer refused")
        await until(lambda: _has_neighbours(h3), "it has no neighbour")
        assert (await c1.ping(c3, count=2, wait_s=0.3)).received == 0
        assert (await c3.ping(c1, count=2, wait_s=0.3)).received == 0
        for host in (h1, h2):
            _reload(host, peers_file(lab.hosts))
        await until(lambda: _has_neighbours(h1, h2, h3), "the added peer is connected")
        await lab.wait_connected()
    assert ping.sent > 100
    assert ping.missing == []


@pytest.mark.daily
async def test_a_removed_peer_does_not_return_after_a_crash(lab: Lab) -> None:
    h1, h2, h3 = lab.hosts
    await h1.kill_weft()
    await h1.start_weft("--static", h1.write_peers(peers_file([h1, h2])))
    await until_logged(h1, f'addr={h3.address} reason="{REFUSAL}')
    assert (await h1.weft_status("targets")).split() == [h2.address]
    await h3.kill_weft()
    await h3.start_weft("--static", h3.write_peers(peers_file(lab.hosts)))
    await until(lambda: _advises(h3, "the peers files of both hosts"), "the refused host's warning")
    with pytest.raises(CommandError, match="peers are fixed by the peers file"):
        await h1.connect(h3.address)


@pytest.mark.daily
async def test_an_unchanged_file_changes_nothing(lab: Lab) -> None:
    c1, c2, _ = lab.containers
    h1 = lab.hosts[0]
    await lab.converged(overlay="fastdp")
    before = (await h1.report())["Sequence"]
    async with Pinging(c1, c2) as ping:
        for _ in range(5):
            _reload(h1, peers_file(lab.hosts))
            await anyio.sleep(0.1)
    assert ping.missing == []
    assert (await h1.report())["Sequence"] == before


async def test_an_invalid_file_is_refused(lab: Lab) -> None:
    c1, c2, c3 = lab.containers
    h1, h2, h3 = lab.hosts
    assert h1.weft is not None
    invalid = {
        '[[peer]]\nname = "nonsense"\n': "peers.toml: not a peers file",
        "[[peer]\n": "peers.toml: not valid TOML",
        "": "no peer",
        peers_file([h2, h3]): "has no peer ce:01:00:00:00:01",
    }
    async with Pinging(c1, c2) as ping:
        for text, complaint in invalid.items():
            logged = len(h1.weft.stderr())
            _reload(h1, text)
            await until_logged(h1, complaint, logged)
            assert (await c1.ping(c3)).lost == 0
    assert ping.missing == []
    assert await _has_neighbours(h1, h2, h3)
    _reload(h1, peers_file([h1, h2]))
    await until(lambda: _has_neighbours(h1, h2), "the repaired file is applied")
    assert h1.weft.returncode is None


@pytest.mark.daily
async def test_a_line_becomes_a_mesh() -> None:
    """While c1 pings c3, its route changes from the one over h2 to the direct one."""
    async with Lab(3) as lab:
        c1, _, c3 = lab.containers
        h1, h2, h3 = lab.hosts
        await start_listed(lab, peers_file(lab.hosts, pairwise(lab.hosts)), PASSWORD)

        async def relays() -> bool:
            before = (await h2.report())["Counters"]["relayed_frames"]
            await anyio.sleep(0.5)
            return bool((await h2.report())["Counters"]["relayed_frames"] > before + 10)

        async def is_direct() -> bool:
            return not await relays()

        async with Pinging(c1, c3) as ping:
            assert await relays()
            assert await _has_neighbours(h1, h2)
            for host in lab.hosts:
                _reload(host, peers_file(lab.hosts))
            await until(lambda: _has_neighbours(h1, h2, h3), "the mesh is complete")
            await until(is_direct, "frames take the new connection")
        assert ping.missing == []


async def test_the_fast_path_and_failover(lab: Lab) -> None:
    h1, h2, h3 = lab.hosts
    await lab.converged(overlay="fastdp")
    async with Pinging(lab.containers[0], lab.containers[2]) as ping:
        lab.partition(h1, h3)
        await ping.back()
    assert (await h1.path_to(h3))["Via"] == h2.peer_name


async def test_a_password_encrypts() -> None:
    async with Lab(2, underlay="ipv6") as lab:
        await start_listed(lab, password=PASSWORD)
        (connection,) = await lab.hosts[0].connections()
        assert connection["Cipher"] != "none"


async def test_host_keys_and_the_names_of_the_file() -> None:
    """The lab's ``--name`` is left out, so the names can come only from the file."""
    async with Lab(2) as lab:
        first, other = lab.hosts
        for host in lab.hosts:
            _drop_option(host, "--name")
            host.peer_name = f"0{host.index}:00:00:00:00:01"  # the first has the multicast bit
        paths = [host.write_peers(peers_file(lab.hosts)) for host in lab.hosts]
        await first.start_weft("--static", paths[0])
        await other.start_weft("--static", paths[1], "--join", await first.invite())
        await lab.wait_connected()
        await first.weft_command("admin", "lock", "--http-addr", first.http_socket)
        await other.stop_weft()
        await other.start_weft("--static", paths[1])
        await lab.wait_connected()
        assert (await first.report())["Members"]["Locked"]
        assert await _has_neighbours(first, other)
        (connection,) = await other.connections()
        assert connection["Cipher"] != "none"


@pytest.mark.daily
async def test_a_host_dials_from_its_address_in_the_file() -> None:
    """The listed addresses are not the ones that the hosts' routes would choose."""
    async with Lab(2) as lab:
        text = peers_file(lab.hosts).replace('"10.99.0.', '"10.99.0.10')
        for host in lab.hosts:
            host.ip(f"addr add 10.99.0.10{host.index}/24 dev {host.uplink}")
            _drop_option(host, "--host")
        await start_listed(lab, text)
        assert not any(REFUSAL in host.weft.stderr() for host in lab.hosts)


async def test_containers_are_attached_and_get_addresses(tmp_path: Path) -> None:
    (plugin := tmp_path / "weave-net").symlink_to(STUB)
    async with Lab(2, containers=0) as lab:
        first, other = lab.hosts
        await start_listed(lab)
        guest = lab.new_guest(first, "db")
        await guest.attach()
        with closing(Pod("web")) as pod:
            (added,) = call(plugin, other, "ADD", pod).result["ips"]
            await guest.run("ping", "-c1", "-w20", added["address"].partition("/")[0])
