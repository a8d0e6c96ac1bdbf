"""Test that all routers of a mesh forward frames while the control process of one node is gone."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import anyio
import pytest

from tests.netns.mesh.routes import until_route
from tests.netns.stopping import killed
from tests.netns.support import PASSWORD, Pinging, counters, grown, http_get, netns
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError
from weftnet.router.held_routes import RETENTION_S

pytestmark = [*netns(), pytest.mark.alone]

#: Both routers change to the key of the new connection, each when its control says so: moments, on
#: a busy machine more. Without the grace nothing answers for the two seconds that control needs to
#: start and the half that the heartbeats need.
CHANGE_S = 1.5


@pytest.mark.daily
@pytest.mark.parametrize("password", [None, PASSWORD], ids=["plain", "encrypted"])
async def test_control_killed(password: str | None) -> None:
    async with Lab(3) as lab:
        await lab.start_weft(password=password)
        host, near, far = lab.hosts
        routers = [each.pids("router") for each in lab.hosts]
        here, there, _ = lab.containers
        async with Pinging(here, there) as ping:
            await anyio.sleep(0.5)
            before = host.kill_control()

            def replaced() -> bool:
                return host.pids("control") not in ([], [before])

            async def serves() -> bool:
                argv = ("status", "--http-addr", host.http_socket)
                return await host.weft_command(*argv, check=False) != ""

            await until(replaced, "another control runs")
            await until(serves, "its API is back")
            for each in (host, near, far):
                await each.wait_established(2)
            await anyio.sleep(1.0)
        print(f"{len(ping.missing)} of {ping.sent} lost, at most {ping.longest_gap_s:.2f} s")
        assert ping.longest_gap_s < CHANGE_S
        assert [each.pids("router") for each in lab.hosts] == routers


@pytest.mark.daily
async def test_bursts_fit_the_path_while_a_connection_is_replaced() -> None:
    async with Lab(2) as lab:
        await lab.start_weft(password=PASSWORD)
        await lab.converged()
        (host, neighbour), (here, there) = lab.hosts, lab.containers
        before = await counters(neighbour)
        # Any two of these frames together exceed the path MTU.
        with closing(there.spawn("ping", "-fq", "-l16", "-s1000", "-w60", here.ipv4)):
            host.kill_control()
            await until(lambda: neighbour.weft.stderr().count("connection established") > 1)
            await lab.converged()
        refused = grown(before, await counters(neighbour)).get("drop_path_mtu", 0)
        assert refused == 1, "only the first test of the new connection is too long"


async def resolves_and_reaches(source: Container, target: Container) -> bool:
    for each in (source, target):
        each.ip(f"neigh flush dev {each.interface}")
    return (await source.ping(target, count=1, wait_s=1.0)).ok


@pytest.mark.daily
async def test_frames_and_names_last_without_control_until_a_revocation(monkeypatch) -> None:
    """The second host reaches the last only through the other two."""
    monkeypatch.setenv(timer_scale.VARIABLE, "0.2")  # keys are renewed meanwhile
    async with Lab(4) as lab:
        admin, distant, third, last = lab.hosts
        first, source, near, target = lab.containers
        lab.partition(distant, last)
        await lab.start_weft("--no-direct-paths", keys=True)
        await last.ask_weft("dns-add", target.ipv4, "-h", "far.weave.local")

        async def knows_name(host: Host) -> bool:
            return "far" in await http_get(host, "/status/dns")

        await until(partial(knows_name, distant), "the name has spread")
        await until_route(third, last, "connection")
        with killed(last, "control"):
            await anyio.sleep(RETENTION_S + 2)
            assert await resolves_and_reaches(source, target)
            assert await knows_name(distant)
            assert await knows_name(admin)
            with killed(third, "control"):
                admin.kill_control()
                await anyio.sleep(RETENTION_S + 4)
                assert await resolves_and_reaches(target, source)
                assert await resolves_and_reaches(first, target)
                assert await knows_name(admin), "a neighbour has passed it to the new control"
                with pytest.raises(CommandError, match=rf"confirmed by {third.peer_name}\(h3\);"):
                    await admin.ask_weft("revoke", "h4")
                assert await is_shut_out(first, target)
                assert await is_shut_out(source, target)
                assert await resolves_and_reaches(near, target), "as the command has said"
            await until(partial(is_shut_out, near, target), "the third host has learned of it")


async def is_shut_out(source: Container, target: Container) -> bool:
    return not await resolves_and_reaches(source, target)


@pytest.mark.daily
async def test_a_retained_connection_outlasts_a_handover_but_not_its_peer() -> None:
    async with Lab(2) as lab:
        await lab.start_weft(password=PASSWORD)
        one, other = lab.hosts
        source, target = lab.containers
        await other.ask_weft("dns-add", target.ipv4, "-h", "far.weave.local")
        with killed(other, "control"):
            await one.hand_over(await one.stand_by(peers=[]))
            await anyio.sleep(RETENTION_S + 2)
            assert await resolves_and_reaches(source, target)
        await one.wait_established(1)

        async def has_name() -> bool:
            return "far" in await http_get(one, "/status/dns")

        async def has_no_name() -> bool:
            return not await has_name()

        await until(has_name, "the name is back")
        await other.stop_weft()
        with anyio.fail_after(RETENTION_S + 3):
            await until(has_no_name, "the name of a stopped node has expired")
