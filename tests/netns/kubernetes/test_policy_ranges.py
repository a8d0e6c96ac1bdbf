"""Tests that a rule for all pods needs no list of pods, and admits only pods, on whole nodes."""

from __future__ import annotations

import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import anyio
import pytest

from tests.cluster.server import NAMESPACES, PODS, POLICIES
from tests.cni.calls.runtime import Pod
from tests.netns.kube import OPEN, add
from tests.netns.kubernetes.workloads import Workload, open_shop, reaches
from tests.netns.support import http_get, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.kube_api.nodes import DENIALS_KEY, PATH
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.policy.knowledge.confirmations import CONFIRM_S
from weftnet.policy.stale_events import STALE_S

pytestmark = netns()


async def answers(sender: Host | Guest, address: str) -> bool:
    return (await sender.run("ping", "-c", "1", "-W", "1", address, check=False)).returncode == 0


@contextmanager
def late(host: Host) -> Iterator[None]:
    """Stop a node's control for a part of the time for a confirmation."""
    (control,) = host.pids("control")
    os.kill(control, signal.SIGSTOP)
    timer = threading.Timer(CONFIRM_S / 4, os.kill, (control, signal.SIGCONT))
    timer.start()
    try:
        yield
    finally:
        timer.join()


@pytest.mark.timeout(400)
async def test_all_pods_pass_and_nothing_else(tmp_path: Path) -> None:
    async with open_shop(tmp_path, spare=2, ALLOWED_PEERS="0.0.0.0/0", **OPEN) as opened:
        cluster, shop, first, second = opened
        old, outside = cluster.lab.hosts[2:]
        api, sandboxes = cluster.api, [Pod(f"c{at}") for at in range(4)]
        shop.close_later(sandboxes)
        shop.policy("db", podSelector={}, ingress=[{"from": [{"namespaceSelector": {}}]}])
        api.collections[NAMESPACES].put({"metadata": {"name": "blog"}})
        shop.start(second, "db-0", "db")
        address = shop.addresses["db-0"]
        Workload(cluster, first, sandboxes[0], "blog/new", {}).start()
        await until(partial(reaches, sandboxes[0], address), "a pod of any namespace passes")

        # from their first packets
        with late(second):
            add(cluster, first, sandboxes[1])
            assert not reaches(sandboxes[1], address)
        assert not await answers(first, address)
        await first.ask_weft("expose", "ip:10.32.9.9/12")
        ping = ("ping", "-c", "1", "-W", "1", "-I", "10.32.9.9", address)
        assert (await first.run(*ping, check=False)).returncode == 1

        await outside.start_weft("--ipalloc-init", "observer", attach=False, peers=[first.address])
        guest = cluster.lab.new_guest(outside, "guest")
        await guest.attach()
        await until(partial(answers, guest, await bridge_address(second)), "it is connected")
        await until(partial(_is_denied, guest, address), "the donation has arrived")

        old.code = await built(PREVIOUS)
        cluster.join(old)
        cluster.start(old, ALLOWED_PEERS="0.0.0.0/0")
        await cluster.serving(old)
        Workload(cluster, old, sandboxes[2], "blog/old", {}).start()
        add(cluster, old, sandboxes[3])
        await until(partial(reaches, sandboxes[2], address), "a pod of 0.6.0 passes")
        assert not reaches(sandboxes[3], address)

        # the records outlast their nodes, and a restart without the API
        key = api.annotation(second.name, DENIALS_KEY)
        await second.stop_weft()
        api.refuses = 503
        api.abort_watches()
        cluster.start(second, ALLOWED_PEERS="0.0.0.0/0")
        await until(lambda: bool(second.pids("router")), "a router", timeout_s=90)
        await second.wait_established(3)
        for each in sandboxes[::2]:
            await until(partial(reaches, each, address), "the pods still pass")
        assert not any(reaches(each, address) for each in sandboxes[1::2])
        assert not await answers(guest, address)
        patches = api.requests.count(patch := ("PATCH", f"{PATH}/{second.name}/status"))
        api.refuses = 0
        await until(lambda: api.annotation(second.name, DENIALS_KEY) != key, "the Node is written")
        assert api.requests.count(patch) == patches + 1

        queries = api.collections[PODS].queries
        assert all("fieldSelector" in each for each in queries), "no node has listed all pods"


async def _is_denied(guest: Guest, address: str) -> bool:
    return not await answers(guest, address)


async def bridge_address(host: Host) -> str:
    shown = await host.run("ip", "-4", "-o", "addr", "show", "dev", "weave")
    return shown.stdout.split()[3].partition("/")[0]


@pytest.mark.daily
async def test_a_stale_view_is_an_event(tmp_path: Path) -> None:
    def reporters(status: int) -> list[str]:
        found = (each for each in api.events if each["reason"] == "NetworkPolicyStale")
        found = (each for each in found if f"({status})" in each["message"])
        return sorted(each["involvedObject"]["name"] for each in found)

    async def ages() -> list[float]:
        metrics = [await http_get(host, "/metrics") for host in hosts]
        return [float(re.search(r"\nweft_policy_stale_seconds (.*)", one)[1]) for one in metrics]

    async def are_current() -> bool:
        return not any(await ages())

    async def have_tried_in_vain() -> bool:
        return min(await ages()) > STALE_S + 4

    async with open_shop(tmp_path) as (cluster, _, *hosts):
        api, names = cluster.api, [each.name for each in hosts]
        api.collections[POLICIES].refuses = 429
        api.abort_watches()
        await until(lambda: reporters(429) == names, "one Event for each node")
        api.collections[POLICIES].refuses = 0
        await until(are_current, "the watches are back")
        await anyio.sleep(5)  # or the nodes, which poll, would see one stale period
        api.refuses = 503
        api.abort_watches()
        await until(have_tried_in_vain, "the outage lasts")
        api.refuses = 0
        await until(lambda: reporters(503) == names, "they report the outage afterwards")
        assert reporters(429) == names
