"""Tests of ``weft setup-cni`` for a node whose bridge does not have the default name."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod, run_plugin
from tests.runtimes.host import RuntimeLabHost
from weftnet.cni.install import CONFLIST
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns]


@pytest.mark.anyio
async def test_the_network_is_on_the_nodes_bridge() -> None:
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(1) as lab:
            (host,) = lab.hosts
            await host.start_weft("--weave-bridge", "wb7", peers=[], attach=False)
            node = RuntimeLabHost(host, Path(directory) / "h1")
            node.setup_cni()
            network = json.loads((node.configs / CONFLIST).read_text())
            plugin = network["plugins"][0]
            assert plugin["bridge"] == "wb7"
            pod = Pod("c1")
            environment = {
                "CNI_COMMAND": "ADD",
                "CNI_CONTAINERID": pod.container,
                "CNI_NETNS": pod.netns,
                "CNI_PATH": str(node.bin),
            }
            config = {"cniVersion": "1.0.0", "name": network["name"], **plugin}
            # a network of the user's own that names no bridge is on the same
            other = {**config, "name": "other", "bridge": "", "ipam": {"routes": []}}
            for ifname, given in (("eth0", config), ("eth1", other)):
                outcome = run_plugin(
                    node.bin / "weave-net",
                    json.dumps(given).encode(),
                    environment | {"CNI_IFNAME": ifname},
                    host.namespace.net_path,
                )
                assert outcome.result["interfaces"][0]["name"] == "wb7"
            pod.close()
