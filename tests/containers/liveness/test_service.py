"""Tests of the service that detects ended containers: timers, and queries that hang or fail."""

from __future__ import annotations

import anyio
import pytest

from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.containers.liveness.core import WatchRule
from weftnet.containers.liveness.service import ContainerLiveness, LivenessSource
from weftnet.containers.liveness.sources import presence


@pytest.mark.anyio
@pytest.mark.parametrize("error", [ConfigError, OSError])
async def test_a_query_that_hangs_or_fails_delays_no_other(error: type[Exception]) -> None:
    attempts = []

    async def query(keys):
        if "hangs" in keys:
            await anyio.sleep_forever()
        if "fails" in keys:
            raise error("injected")
        return {key: presence(False) for key in keys if key != "omitted"}

    async def release(verdict):
        attempts.append(verdict.key)
        if verdict.key == "b" and attempts.count("b") == 1:
            raise error("injected")
        return attempts.count(verdict.key) == 2

    liveness = ContainerLiveness()
    rule = WatchRule(poll_s=0.01, grace_s=0.02, retry_s=(0.01, 0.01))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(liveness.run)
        for keys, one_by_one in (("hangs", False), ("a omitted", False), ("hangs fails b", True)):
            watches = liveness.subscribe(LivenessSource(query, rule, one_by_one), release)
            await anyio.wait_all_tasks_blocked()
            watches.set_keys(keys.split())
        await until(lambda: sorted(attempts) == ["a", "a", "b", "b"])
        tasks.cancel_scope.cancel()
