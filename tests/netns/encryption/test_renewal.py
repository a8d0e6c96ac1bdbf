"""Tests of key renewal between whole nodes, which renew every three seconds.

The second host has a connection to the first, and a direct path to the third.

Ref: docs/protocol/members.md#key-renewal.
"""

from __future__ import annotations

import signal

import anyio
import pytest

from tests.netns.mesh.routes import drop, until_route
from tests.netns.node.successors import ENDED_S, stand_by
from tests.netns.support import PASSWORD, Pinging, counters, grown, http_get, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base import timer_scale
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.options.node import NO_THREADS

pytestmark = netns()

FAULTS = {"drop_decrypt", "drop_replay", "drop_key_changed", "keys_expired"}


@pytest.fixture(autouse=True)
def shortest_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")


async def start(lab: Lab) -> None:
    """Start the nodes. The third has only secretbox, and only the Python pipeline."""
    hub, one, other = lab.hosts
    await drop(one, f"ip saddr {other.address} meta l4proto tcp")
    await hub.start_weft(peers=[], password=PASSWORD)
    joins = {"peers": [hub.address], "password": PASSWORD}
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: one.start_weft(**joins))
        await other.start_weft("--loops", NO_THREADS, cipher="secretbox", **joins)
    await lab.wait_connected(60.0)
    await until_route(one, other, "direct")
    await until_route(other, one, "direct")


async def records(lab: Lab) -> list[dict]:
    """Return the second host's connection and path."""
    hub, one, other = lab.hosts
    (connection,) = (each for each in await one.connections() if each["Name"] == hub.peer_name)
    return [connection, (await one.path_to(other))["Path"]]


async def until_counted(host: Host, counter: str, more: int) -> None:
    goal = (await counters(host))[counter] + more

    async def is_reached() -> bool:
        return (await counters(host))[counter] >= goal

    await until(is_reached, f"{more} more {counter}", poll_s=0.3)


async def replace(lab: Lab, host: Host) -> None:
    old, host.weft = host.weft, await stand_by(lab, host)
    assert await old.stop(signal.SIGTERM, ENDED_S) == 0
    assert "handed over" in old.stderr()
    old.close()


async def check_renewals(lab: Lab, rounds: int) -> None:
    hub, one, other = lab.hosts
    before, logged = [await counters(host) for host in lab.hosts], len(hub.weft.stderr())
    async with (
        Pinging(one.containers[0], hub.containers[0]) as by_connection,
        Pinging(one.containers[0], other.containers[0]) as by_path,
    ):
        await until_counted(one, "keys_renewed", 2 * rounds)
    for ping in (by_connection, by_path):
        # a busy machine has more than the last two under way
        lost = [number for number in ping.missing if number < ping.sent - 50]
        assert (lost, ping.duplicates) == ([], 0)
    for host, counts in zip(lab.hosts, before, strict=True):
        assert not FAULTS & grown(counts, await counters(host)).keys()
    assert "relayed_frames" not in grown(before[0], await counters(hub))
    assert "connection gone" not in hub.weft.stderr()[logged:]
    for each in await records(lab):
        assert each["KeyRenewal"] is True
        assert each["KeyAgeSeconds"] < 7


async def test_no_frame_is_lost_and_renewals_go_on_after_a_handover() -> None:
    async with Lab(3) as lab:
        _, one, other = lab.hosts
        await start(lab)
        await check_renewals(lab, 6)
        assert (await http_get(one, "/metrics")).count("weft_peer_key_age_seconds{") == 2
        async with Pinging(one.containers[0], other.containers[0]):
            sent = (await other.path_to(one))["Path"]["SentBytes"]
            await replace(lab, one)
        assert (await other.path_to(one))["Path"]["SentBytes"] > sent, "it is the same path"
        await check_renewals(lab, 3)


async def test_a_connection_with_weave_net_keeps_its_keys() -> None:
    async with Lab(3) as lab:
        hub, weave, other = lab.hosts
        weave.code = WEAVE_NET
        await lab.start_weft(password=PASSWORD)
        await until_counted(hub, "keys_renewed", 2)
        for host in (hub, other):
            assert (await weave.containers[0].ping(host.containers[0], count=1)).ok
            lines = (await http_get(host, "/status/connections")).splitlines()
            (unrenewed,) = (line for line in lines if "key-renewal=false key-age=" in line)
            assert weave.peer_name in unrenewed
