"""Helper that calls the CNI plugin on a lab host."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from tests.cni.calls.runtime import Outcome, Pod
from weftnet.lab.host import Host


def call(
    plugin: Path, host: Host, command: str, pod: Pod, ifname: str = "eth0", **keys: Any
) -> Outcome:
    config = {
        "cniVersion": "1.1.0",
        "name": "weave",
        "type": "weave-net",
        "routerSocket": str(host.run_path / "cni.sock"),
        "pendingDir": str(host.run_path / "pending-del"),
        **keys,
    }
    environment = {
        "PATH": os.environ["PATH"],
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": pod.container,
        "CNI_NETNS": pod.netns,
        "CNI_IFNAME": ifname,
        "CNI_PATH": str(plugin.parent),
    }
    done = subprocess.run(
        [plugin],
        input=json.dumps(config).encode(),
        env=environment,
        capture_output=True,
        check=False,
        timeout=60,
    )
    return Outcome(done.returncode, done.stdout, done.stderr.decode())
