"""Test that commands and CNI calls do not fail while control is replaced or restarted."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import anyio.to_thread
import pytest

from tests.cni.calls.runtime import STUB, Pod
from tests.netns.containers.cni_calls import call
from tests.netns.support import netns
from tests.waiting import until
from weftnet.cli import client
from weftnet.lab.lab import Lab

pytestmark = netns(180)


@pytest.mark.daily
async def test_calls_go_on_through_a_handover_and_a_crash(tmp_path):
    plugin = tmp_path / "weave-net"
    plugin.symlink_to(STUB)
    rounds, done = {}, threading.Event()

    def by_cni(name):
        with closing(Pod(name)) as pod:
            added = call(plugin, host, "ADD", pod).result
            call(plugin, host, "CHECK", pod, prevResult=added).assert_empty()
            call(plugin, host, "DEL", pod).assert_empty()

    def by_command(name):
        made = client.call_json(api, "POST", f"/attach/{name}", {"pid": guest.pid})
        assert len(made["Addresses"]) == 1
        client.call_json(api, "DELETE", f"/attach/{name}", query=[("all", "true")])

    def repeat(act):
        for count in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            act(f"{act.__name__}{count}")
            rounds[act] = count

    async def until_both_go_on():
        before = dict(rounds)
        await until(
            lambda: (
                any(each.done() for each in loops)
                or all(rounds.get(act, 0) > before.get(act, 0) + 1 for act in acts)
            ),
            "further calls",
            timeout_s=60,
        )

    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await host.start_weft(peers=[])
        api = str(host.run_path / Path(host.http_socket).name)
        guest, acts = lab.new_guest(host, "guest"), (by_cni, by_command)
        standby = await host.stand_by(peers=[])
        with ThreadPoolExecutor() as threads:
            loops = [threads.submit(repeat, act) for act in acts]
            try:
                await until_both_go_on()
                await host.hand_over(standby)
                await until_both_go_on()
                host.kill_control()
                await until_both_go_on()
            finally:
                done.set()
            for each in loops:
                await anyio.to_thread.run_sync(each.result)

        def is_clean():
            owned = client.get(api, "/ip", client.JSON).json()["owned"]
            return [each["containerid"] for each in owned] == ["weave:expose"]

        await until(is_clean, "all addresses are released")
        assert not any((await host.audit()).values())
