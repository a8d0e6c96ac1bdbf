"""Tests that status shows the processes that have crashed, and warns only of repeated crashes."""

import signal

import pytest

from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns(180)


async def until_restarts(host, count):
    async def are_shown():
        try:
            report = await host.report()
        except CommandError:
            return False
        return report["Ready"] and len(report["Restarts"]) == count

    await until(are_shown, f"the node is ready after {count} restarts")
    return await host.ask_weft("status")


@pytest.mark.daily
async def test_crashes_are_shown_with_their_reasons():
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await host.start_weft(peers=[])
        assert await host.stop_weft() == 0
        await host.start_weft(peers=[])
        assert "Restarted" not in await until_restarts(host, 0)

        await host.kill_weft()
        await host.start_weft(peers=[])
        assert "Z, the node ended without a shutdown" in await until_restarts(host, 1)
        host.kill_control()
        status = await until_restarts(host, 2)
        assert "Z, control was killed by SIGKILL, perhaps by the OOM killer\n" in status
        host.kill_router(signal.SIGSEGV)
        status = await until_restarts(host, 3)
        assert "Z, the router was killed by SIGSEGV\n" in status
        assert "[process-restarted]" not in status

        host.kill_control()
        status = await until_restarts(host, 4)
        assert "Warning: control was restarted 2 times since " in status
        assert "'dmesg | grep -i oom' [process-restarted]" in status
