"""Tests of what healthy nodes log at the default level.

Ref: docs/operate/monitoring.md#logs.
"""

from __future__ import annotations

from datetime import UTC, datetime

import anyio
import pytest

from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

#: With the shortest timers this is longer than all heartbeats' time-outs, and than two keys last.
IDLE_S = 7.0


def lines(host: Host) -> list[str]:
    assert host.weft is not None
    return host.weft.stderr().splitlines()


def time_of(line: str) -> datetime:
    return datetime.fromisoformat(line.split(maxsplit=1)[0])


@pytest.mark.daily
@pytest.mark.parametrize(
    "password",
    [None, PASSWORD],
    ids=["unencrypted", "encrypted"],
)
async def test_a_join_logs_few_lines_with_nicknames_and_an_idle_node_none(
    password: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")
    async with Lab(2) as lab:
        first, second = lab.hosts
        # nothing listens on the port, so the dials fail again and again, as to a peer behind NAT
        await first.start_weft(peers=[f"{first.address}:9"], password=password)
        await second.start_weft(peers=[], password=password)
        # only now, since a start may outlast the shortened time after which UDP counts as blocked
        await second.connect(first.address)
        await lab.converged(overlay="sleeve" if password else "fastdp")
        await lab.wait_connected()

        idle_since = datetime.now(UTC)
        await anyio.sleep(IDLE_S)
        logs = list(map(lines, lab.hosts))
        assert not [line for log in logs for line in log if time_of(line) > idle_since]
        assert sum("dial failed" in line for line in lines(first)) == 1

        await second.stop_weft()
        await until(lambda: "connection gone" in "".join(lines(first)), "the leave is logged")
        joined = [line for line in logs[0] if second.peer_name in line]
        assert len(joined) == (1 if password else 2), joined
        log = "\n".join(lines(first))
        assert log.count(second.peer_name) == log.count(f"{second.peer_name}({second.name})")
        assert "path MTU changed" not in log
