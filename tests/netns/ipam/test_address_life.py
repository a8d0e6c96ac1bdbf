"""Tests that a whole node keeps gateway addresses reserved, and frees those of dead containers."""

from __future__ import annotations

import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.cli.daemon import ALLOCATE, Daemon
from tests.containers.wires import make_bridge, new_netns
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync

ROUTE = ("ip", "route", "add", "default", "via")


@pytest.mark.daily
@in_new_netns
@pytest.mark.timeout(240)
def test_gateways_stay_reserved_and_dead_containers_are_released(tmp_path: Path) -> None:
    make_bridge("weave")
    with Daemon(tmp_path, *ALLOCATE) as node:
        gateway = node.says("expose").strip()
        with new_netns() as one, new_netns() as two:
            for container, netns in (("c1", one), ("c2", two)):
                sleeper = netns.run(lambda: subprocess.Popen(["sleep", "600"]))
                try:
                    node.says("attach", "--pid", str(sleeper.pid), container)
                    if container == "c1":
                        one.run(partial(subprocess.run, [*ROUTE, gateway], check=True))
                        assert node.says("hide").strip() == gateway
                        assert f"{gateway}/" in node.says("ps"), "c1 keeps its gateway"
                finally:
                    sleeper.kill()
                    sleeper.wait()
            assert node.says("expose").strip() == gateway
        with node.client() as client:
            until_sync(
                lambda: "c1" not in client.get("/ip").text, "c1's address is free", timeout_s=120
            )
            until_sync(
                lambda: "c2" not in client.get("/ip").text, "c2's address is free", timeout_s=120
            )
        assert node.says("audit") == "nothing is left over\n"
