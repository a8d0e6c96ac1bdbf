"""Harness that runs podman 5 with netavark and our driver on a lab host.

``tools/setup.sh`` installs podman and netavark.

``WEFT_PODMAN_PREFIX`` names a directory like /usr with another version of podman and netavark.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.runtimes.docker import box_archive, missing
from tests.runtimes.host import RuntimeLabHost
from tests.tree import ROOT

CONDA = ROOT / "build" / "conda"
PREFIX = Path(os.environ.get("WEFT_PODMAN_PREFIX") or CONDA)
QUADLET = PREFIX / "libexec" / "podman" / "quadlet"
IMAGE = "docker.io/library/busybox"

NEEDS_PODMAN_5 = [
    pytest.mark.netns,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not QUADLET.exists() or "busybox-static" in missing(),
        reason="needs podman 5 in build/conda, and busybox-static",
    ),
]

_CONFIGURATION = """\
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
default_capabilities = ["NET_RAW", "NET_BIND_SERVICE"]
log_driver = "k8s-file"
pids_limit = 0
[network]
network_backend = "netavark"
netavark_plugin_dirs = ["{directory}/netavark"]
network_config_dir = "{directory}/networks"
firewall_driver = "nftables"
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["{prefix}/bin/conmon"]
events_logger = "file"
helper_binaries_dir = ["{prefix}/lib/podman", "{prefix}/libexec/podman", "{prefix}/bin"]
infra_image = "{image}"
lock_type = "file"
runtime = "runc"
"""
#: The node of a lab host has its socket in another place, which each network has to name.
#: containers.conf has no key for the parent cgroup.
_WRAPPER = """\
#!/bin/sh
case "$*" in
"network create "*weave*) set -- "$@" -o routerSocket={socket} -o pendingDir={pending} ;;
"run "* | "create "*) verb=$1; shift; set -- "$verb" --cgroup-parent=/{group} "$@" ;;
"pod create "*) shift 2; set -- pod create --cgroup-parent=/{group} "$@" ;;
esac
CONTAINERS_CONF={directory}/containers.conf exec {prefix}/bin/podman --root={directory}/storage \\
    --runroot={directory}/runroot --tmpdir={directory}/tmp --storage-driver=vfs "$@"
"""


class Podman5:
    """A podman with storage of its own that has :data:`IMAGE`; the driver needs a running node."""

    def __init__(self, node: RuntimeLabHost, *, with_driver: bool = True) -> None:
        self.node = node
        self.host = node.host
        directory, run = node.directory, node.host.run_path
        self.program = directory / "podman"
        self.plugin = directory / "netavark" / "weave"
        if with_driver:
            node.setup_cni(f"--podman-plugin-dir={self.plugin.parent}")
        places = {"directory": directory, "prefix": PREFIX, "group": self.host.control_group}
        (directory / "containers.conf").write_text(_CONFIGURATION.format(image=IMAGE, **places))
        self.program.write_text(
            _WRAPPER.format(socket=run / "cni.sock", pending=run / "pending-del", **places)
        )
        self.program.chmod(0o755)
        (directory / "image.tar").write_bytes(box_archive())
        self(
            f"import --change ENV=PATH=/bin --change 'CMD sleep 3600' {directory}/image.tar {IMAGE}"
        )

    def shell(self, script: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a script on the host, in which ``podman`` is this one."""
        path = f"{self.node.directory}:{os.environ['PATH']}"
        return self.node.run(
            "bash", "-ec", script, check=check, PATH=path, PODMAN_IGNORE_CGROUPSV1_WARNING="1"
        )

    def __call__(self, arguments: str) -> str:
        """Run a podman command that has to succeed; return its output."""
        return self.shell(f"podman {arguments}").stdout.strip()

    def refusal(self, arguments: str) -> str:
        """Run a podman command that has to fail; return its error output."""
        done = self.shell(f"podman {arguments}", check=False)
        assert done.returncode != 0, done.stdout
        return done.stderr

    def start(self, name: str, options: str, script: str = "exec sleep 3600") -> None:
        """Start a container that runs ``script``."""
        command = shlex.quote(script)
        self(f"run -d --name {name} --stop-timeout 0 {options} {IMAGE} sh -c {command}")

    def inside(self, name: str, script: str) -> str:
        """Run a script in a container; return its output."""
        return self(f"exec {name} sh -ec {shlex.quote(script)}")

    def networks(self, name: str) -> dict[str, Any]:
        """Return what ``podman inspect`` shows of a container's networks."""
        return dict(json.loads(self(f"container inspect {name}"))[0]["NetworkSettings"]["Networks"])

    def clear(self) -> None:
        """Remove all pods, containers and networks."""
        self.shell("podman pod rm -af -t 0; podman rm -af -t 0; podman network prune -f")

    def fetch(self, address: str, port: int) -> str:
        """Return the first line that a TCP server sends to the host, "" if there is none."""
        return self.node.fetch(address, port)


def quadlet_commands(directory: Path, podman: Podman5) -> dict[str, dict[str, str]]:
    """Generate the units of a directory; return the last value of each key, by unit."""
    environment = {"QUADLET_UNIT_DIRS": str(directory), "PODMAN": str(podman.program)}
    output = directory / "generated"
    output.mkdir()
    subprocess.run([QUADLET, "-no-kmsg-log", output], env=environment, check=True)
    return {
        unit.name: dict(line.split("=", 1) for line in unit.read_text().splitlines() if "=" in line)
        for unit in output.glob("*.service")
    }
