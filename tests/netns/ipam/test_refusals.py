"""Tests that nodes refuse contradictory settings and full disks with a reason, and run on.

Ref: docs/internals/testing.md#weave-nets-smoke-tests, rows 360, 362;
docs/protocol/addresses.md#donation.
"""

from __future__ import annotations

from functools import partial

import pytest

from tests.netns.addresses import (
    allocate,
    ask,
    attach_all,
    clean,
    owned,
    seeds,
    status,
    until_all_reach,
    until_one_ring,
    until_refused,
    until_up,
)
from tests.netns.stopping import killed
from tests.netns.support import Pinging, netns, until_logged
from tests.waiting import until
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.router.held_routes import RETENTION_S

pytestmark = netns()

ALONE = ("--ipalloc-init", "consensus=1")


def _processes(host: Host) -> list[int]:
    return [pid for role in ("launch", "control", "router") for pid in host.pids(role)]


@pytest.mark.weave_smoke(360)
async def test_hosts_with_separately_initialised_rings_become_one_cluster() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        for host in lab.hosts:
            await host.start_weft(*ALONE, peers=[])
        guests = await attach_all(lab)
        assert [guest.ipv4 for guest in guests] == ["10.32.0.1", "10.32.0.1"]
        before = [_processes(host) for host in lab.hosts]
        await first.connect(second.address)
        await until_one_ring(lab.hosts)
        for host, other in ((first, second), (second, first)):
            said = partial(_names_double, host, "10.32.0.1", other.peer_name)
            await until(said, "the address that both use")
        assert [guest.ipv4 for guest in guests] == ["10.32.0.1", "10.32.0.1"]
        more = {await allocate(host, "more") for host in lab.hosts}
        assert len(more - {"10.32.0.1/12"}) == 2
        assert [_processes(host) for host in lab.hosts] == before


async def _names_double(host: Host, address: str, peer_name: str) -> bool:
    lines = (await status(host)).splitlines()
    return any(f"{address} of " in line and f"in use at {peer_name}" in line for line in lines)


@pytest.mark.daily
async def test_different_ranges_refuse_each_other() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        init = seeds(lab.hosts)
        await first.start_weft("--ipalloc-range", "10.32.0.0/16", *init, peers=[])
        await second.start_weft("--ipalloc-range", "10.40.0.0/16", *init, peers=[])
        guests = await attach_all(lab)
        assert [guest.ipv4 for guest in guests] == ["10.32.0.1", "10.40.128.0"]
        before = [_processes(host) for host in lab.hosts]
        await second.connect(first.address)
        await until_refused(lab.hosts, "Incompatible IP allocation ranges")
        assert await allocate(first, "more") == "10.32.0.2/16"
        assert await allocate(second, "more") == "10.40.128.1/16"
        assert [_processes(host) for host in lab.hosts] == before


@pytest.mark.daily
@pytest.mark.weave_smoke(362)
async def test_another_range_after_a_restart() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts

        async def restart(cidr: str) -> None:
            for host in lab.hosts:
                if host.weft is not None:
                    await host.stop_weft()
            options = ("--ipalloc-range", cidr, *seeds(lab.hosts))
            await lab.start_weft(*options, connect_timeout_s=None)

        await restart("10.32.0.0/16")
        old = await attach_all(lab)
        await first.expose()
        await restart("10.40.0.0/16")
        for host in lab.hosts:  # the containers keep the range
            assert (await host.report())["IPAM"]["Range"] == "10.32.0.0/16"
        await until_all_reach(old)
        for guest in old:
            assert await guest.detach("--all") == [guest.ipv4]
        await restart("10.40.0.0/16")
        await until_logged(first, "stored allocations are of the range 10.32.0.0/16")
        await until_one_ring(lab.hosts)
        guests = [lab.new_guest(host, f"new{host.index}") for host in lab.hosts]
        for guest in guests:
            await guest.attach()
        assert [guest.ipv4 for guest in guests] == ["10.40.0.1", "10.40.128.0"]
        await until_all_reach(guests)
        for host in lab.hosts:
            assert clean(await host.audit())
        assert await second.expose() == ["10.40.128.1"]


async def _small_state(host: Host) -> tuple[str, str]:
    """Mount a disk of 1 MB for the node's state; return its directory and the files' prefix."""
    directory = f"/run/{host.name}/disk"
    await host.run("mkdir", "-p", directory)
    await host.run("mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", directory)
    return directory, f"{directory}/weft-"


@pytest.mark.daily
async def test_all_writers_share_one_warning_and_a_revocation_is_confirmed() -> None:
    async with Lab(3, containers=0) as lab:
        admin, full, revoked = lab.hosts
        directory, prefix = await _small_state(full)
        await admin.start_weft(peers=[])
        await full.start_weft("--db-prefix", prefix, "--join", await admin.invite(), peers=[])
        await revoked.start_weft("--join", await admin.invite(), peers=[])
        await lab.converged()
        await allocate(full, "first")
        await full.run("sh", "-c", f"cat /dev/zero > {directory}/ballast", check=False)
        await admin.ask_weft("revoke", revoked.peer_name)
        for method, path in (
            ("POST", "/ip/refused"),
            ("POST", "/expose"),
            ("PUT", "/name/c1/10.32.0.9?fqdn=c1.weave.local"),
            ("POST", f"/connect?peer={admin.address}:7000"),
        ):
            response = await ask(full, method, path)
            assert (response.status_code, "cannot write" in response.text) == (503, True), path
        text = await status(full)
        assert (text.count("[state-not-writable]"), text.count("cannot write")) == (1, 1), text
        await full.run("rm", f"{directory}/ballast")
        await until(partial(_warning_is, full, shown=False), "the warning ends")


async def test_a_full_disk() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range", "10.32.0.0/16", *seeds(lab.hosts))
        directory, prefix = await _small_state(first)
        await first.start_weft(*options, "--db-prefix", prefix, peers=[])
        await second.start_weft(*options, peers=[first.address])
        guests = await attach_all(lab)
        await until_all_reach(guests)
        before = _processes(first)
        async with Pinging(*guests) as ping:
            await first.run("sh", "-c", f"cat /dev/zero > {directory}/ballast", check=False)
            kept = {"g1": f"{guests[0].ipv4}/16"}
            refusal = await _fill(first, kept)
            assert "full" in refusal
            assert "Warning: cannot write " in await status(first)
            # an attachment is all or nothing
            late = lab.new_guest(first, "late")
            argv = [*weft_argv(), "attach", "--http-addr", first.http_socket]
            argv += ["--pid", str(late.pid), "late"]
            done = await first.run(*argv, check=False, env=weft_environment())
            assert done.returncode == 1
            assert len(done.stderr.splitlines()) == 1, done.stderr
            assert late.addresses() == []
            assert await allocate(second, "elsewhere")
            await first.run("rm", f"{directory}/ballast")
            await late.attach()
            kept |= {"late": f"{late.ipv4}/16", "later": await allocate(first, "later")}
        assert ping.missing == []
        assert _processes(first) == before
        assert "[state-not-writable]" not in await status(first)
        assert {ident: [address] for ident, address in kept.items()} == await owned(first)
        assert len(set(kept.values())) == len(kept)
        audit = await first.audit()
        assert clean(audit), audit


async def _fill(host: Host, kept: dict[str, str]) -> str:
    """Allocate until the node refuses; return its reason, and add the addresses to ``kept``."""
    for number in range(2000):
        ident = f"c{number}-{'x' * 900}"
        answer = await ask(host, "POST", f"/ip/{ident}")
        if answer.status_code != 200:
            assert answer.status_code == 503
            return answer.text
        kept[ident] = answer.text
    raise AssertionError("the disk does not fill up")


@pytest.mark.daily
async def test_a_disk_that_has_become_read_only() -> None:
    """Control restarts with a warning, all traffic goes on, and only allocations wait."""
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range", "10.32.0.0/16", *seeds(lab.hosts))
        directory, prefix = await _small_state(first)
        await first.start_weft(*options, "--db-prefix", prefix, peers=[])
        await second.start_weft(*options, peers=[first.address])
        guests = await attach_all(lab)
        near = lab.new_guest(first, "near")
        await near.attach()
        await until_all_reach([*guests, near])
        routers = first.pids("router")
        async with Pinging(guests[0], near) as local, Pinging(*guests) as remote:
            with killed(first, "control"):
                await until(partial(_remounted, first, directory), "nobody writes there")
            await until_up(first)
            await until(partial(_warning_is, first, shown=True), "the node warns")
            assert "Read-only file system" in await status(first)
            assert (await ask(first, "POST", "/ip/refused")).status_code == 503
            await first.run("mount", "-o", "remount,rw", directory)
            await until(partial(_warning_is, first, shown=False), "the warning ends")
        assert local.missing == []
        assert remote.longest_gap_s < RETENTION_S / 4
        assert first.pids("router") == routers
        await until_all_reach([*guests, near])
        assert await allocate(first, guests[0].name) == f"{guests[0].ipv4}/16"
        late = lab.new_guest(first, "late")
        await late.attach()
        audit = await first.audit()
        assert clean(audit), audit


async def _remounted(host: Host, directory: str) -> bool:
    done = await host.run("mount", "-o", "remount,ro", directory, check=False)
    return done.returncode == 0


async def _warning_is(host: Host, *, shown: bool) -> bool:
    return ("[state-not-writable]" in await status(host)) == shown


async def test_a_read_only_directory_ends_the_start() -> None:
    async with Lab(1, containers=0) as lab:
        host = lab.hosts[0]
        directory, prefix = await _small_state(host)
        await host.run("mount", "-o", "remount,ro", directory)
        argv = [*host.launch_argv(peers=[]), "--db-prefix", prefix]
        done = await host.run(*argv, check=False, env=weft_environment())
        assert done.returncode == 1
        said = [line for line in done.stderr.splitlines() if line.startswith("weft: ")]
        assert len(said) == 1
        assert said[0].startswith("weft: --db-prefix: cannot open ")
        assert "Read-only file system" in said[0]
