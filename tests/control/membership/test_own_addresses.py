"""Tests that the addresses that a node publishes follow the addresses of its host."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.tree import ROOT

pytestmark = pytest.mark.slow

_SCRIPT = """
import anyio, subprocess, sys
from weftnet.base.names import PeerName
from weftnet.control.membership import own_addresses
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions

own_addresses._PAUSE_S = 0.01

async def main():
    options = MeshOptions(PeerName.from_int(1), "one", 1)
    node = MeshNode(options, is_recursive=never_recursive, host=sys.argv[1])
    own = own_addresses.OwnAddresses(node, "weave")
    async with anyio.create_task_group() as tasks:
        await tasks.start(node.run)
        await own.update()
        tasks.start_soon(own.run)
        for change in sys.argv[2:]:
            number = node.own_info().number
            subprocess.run(["ip", "-batch", "-"], input=change, text=True, check=True)
            while node.own_info().number == number:
                await anyio.sleep(0.01)
            print(*node.own_info().ips)
        tasks.cancel_scope.cancel()

anyio.run(main)
"""
_LINK = "link add one type veth peer name two\nlink set one up\nlink set two up\n"
_IPV4, _IPV6 = "10.1.0.1/24 dev one\n", "fd01::1/64 dev one nodad\n"


def _offered(host: str, *changes: str) -> list[str]:
    argv = ["unshare", "--net", sys.executable, "-c", _SCRIPT, host, *changes]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr[-500:]
    return done.stdout.splitlines()


@pytest.mark.netns
def test_addresses_that_come_and_go() -> None:
    changes = (f"{_LINK}addr add {_IPV6}", f"addr add {_IPV4}", "addr del fd01::1/64 dev one\n")
    assert _offered("", *changes) == ["fd01::1", "10.1.0.1 fd01::1", "10.1.0.1"]


@pytest.mark.netns
def test_a_family_without_a_listener_is_not_offered() -> None:
    assert _offered("0.0.0.0", f"{_LINK}addr add {_IPV6}addr add {_IPV4}") == ["10.1.0.1"]
