"""Tests that a node loads a library or a subsystem only when it uses it.

bench/node/start.py has the measurements.
"""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster, add
from tests.netns.support import PASSWORD, http_get, netns
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

RARE = {"pyroute2", "prometheus_client", "weftnet.ui", "weftnet.control.ping.service"}


def imported(host: Host) -> list[str]:
    """List the modules that the node's processes have imported, once for each process."""
    assert host.weft is not None
    return re.findall(r"(?m)^import time:.*\| +(\S+)$", host.weft.stderr())


@pytest.mark.smoke
async def test_on_a_host(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPROFILEIMPORTTIME", "1")
            await host.start_weft(peers=[], password=PASSWORD)
        modules = imported(host)
        assert (modules.count("weftnet"), modules.count("typer.main")) == (3, 1)
        assert not {"uvicorn", "starlette", "weftnet.kube_api"}.intersection(modules)

        await host.weft_command("expose", "--http-addr", host.http_socket)
        assert await lab.new_guest(host, "web").attach()
        assert not RARE.intersection(imported(host))
        assert "<html" in await http_get(host, "/ui")
        assert "weft_attachments" in await http_get(host, "/metrics")
        assert "prometheus_client" in imported(host)


async def test_in_a_pod(tmp_path: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster, closing(Pod("a" * 64)) as pod:
            cluster.join(host)
            cluster.start(host, PYTHONPROFILEIMPORTTIME="1")
            await cluster.serving(host)
            assert add(cluster, host, pod)
            modules = set(imported(host))
            assert "weftnet.policy.service" in modules
            assert not modules & {*RARE, "uvicorn", "weftnet.docker", "weftnet.nameserver.service"}
