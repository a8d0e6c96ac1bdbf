"""Helpers that imitate Weave Net on a Kubernetes host, until its DaemonSet's pod is stopped.

:mod:`tests.weave_left` makes what Weave Net leaves on the host.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from tests.cluster.server import ApiServer
from tests.control.processes import ROOT
from tests.netns.support import PASSWORD
from weftnet.cni.install import CONFLIST
from weftnet.lab.host import Host

RANGE = "10.32.0.0/12"
#: As Weave Net's init container writes it.
LIST = {
    "cniVersion": "0.3.0",
    "name": "weave",
    "plugins": [
        {"name": "weave", "type": "weave-net", "hairpinMode": True},
        {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True},
    ],
}


def root_of(host: Host) -> str:
    """Return the directory that programs on the host see as its root."""
    return str(Path(host.state_prefix).parent / "root")


async def start(host: Host, peers: list[str], hosts: int) -> None:
    """Start a router in the role of Weave Net, one of ``hosts`` that initialise the ring."""
    networks = host.run_path / "net.d"
    networks.mkdir(exist_ok=True)
    (networks / CONFLIST).write_text(json.dumps(LIST))
    options = ("--ipalloc-range", RANGE, "--ipalloc-init", f"consensus={hosts}", "--no-fastdp")
    await host.start_weft(
        *options, peers=peers, password=PASSWORD, cipher="secretbox", attach=False
    )


def register(api: ApiServer, hosts: list[Host]) -> None:
    """Write the ConfigMap that Weave Net's pods write."""
    peers = [{"PeerName": host.peer_name, "NodeName": host.name} for host in hosts]
    notes = {"kube-peers.weave.works/peers": json.dumps({"Peers": peers})}
    api.map = {"metadata": {"name": "weave-net", "resourceVersion": "7", "annotations": notes}}


async def end(host: Host, **lost: str) -> None:
    """Stop the router and leave what Weave Net leaves.

    ``lost`` has the addresses of pods that ended without a DEL, by pod.
    """
    await host.stop_weft()
    held = [f"{ident}={address}" for ident, address in lost.items()]
    await host.run(
        *(sys.executable, "-m", "tests.weave_left", host.state_prefix, root_of(host), *held),
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        timeout_s=60.0,
    )
