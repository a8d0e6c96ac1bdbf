"""Harness that prepares a lab host for a container runtime: our plugins and a root file system.

The runtime uses only the network namespace of the lab host. It runs in the machine's own mount and
PID namespaces, so its mounts appear on the machine. podman gets the host's cgroup, which is removed
with the lab.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.cni.calls.runtime import REFERENCE, inside
from tests.docs.pages import Page
from tests.tiers.skips import why_no_nodes
from tests.waiting import until_sync
from weftnet.lab import cgroups
from weftnet.lab.host import Host, weft_argv, weft_environment

SOURCE = Path(__file__).with_name("server.c")
GUIDE = Page("guides/cni.md")
DOCUMENT = GUIDE.text
TIMEOUT_S = 90


class RuntimeLabHost:
    """Directories and commands of one host."""

    def __init__(self, host: Host, directory: Path) -> None:
        self.host = host
        self.directory = directory
        self.bin = directory / "bin"
        self.configs = directory / "net.d"
        self.data = directory / "networks"
        directory.mkdir()
        cgroups.delegate()

    def run(
        self, *argv: str | Path, check: bool = True, **environment: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in the host's network."""
        done = subprocess.run(
            ["nsenter", f"--net={self.host.namespace.net_path}", *argv],
            env={**weft_environment(), **environment},
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )
        assert not check or done.returncode == 0, (argv, done.stdout, done.stderr)
        return done

    def setup_cni(self, *options: str) -> None:
        """``weft setup-cni``, as documented."""
        self.run(
            *weft_argv(),
            "setup-cni",
            f"--plugin-dir={self.bin}",
            f"--config-dir={self.configs}",
            f"--control-socket={self.host.run_path / 'router.sock'}",
            f"--db-prefix={self.host.run_path / 'weft-'}",
            "--wait=20",
            *options,
            CNI_PATH=str(REFERENCE),
        )

    def add_network(self, name: str, plugin: dict[str, Any]) -> None:
        """Another network of the user's own, at the node's places in the lab."""
        places = {
            "routerSocket": str(self.host.run_path / "cni.sock"),
            "pendingDir": str(self.host.run_path / "pending-del"),
        }
        shape = {"cniVersion": "1.0.0", "name": name, "plugins": [plugin | places]}
        (self.configs / f"20-{name}.conflist").write_text(json.dumps(shape))

    def add_documented(self, name: str, changes: Mapping[str, str] | None = None) -> None:
        """Add the network of this name from docs/guides/cni.md, with some texts replaced."""
        (text,) = [block for block in GUIDE.listings("json") if f'"name": "{name}"' in block]
        for old, new in (changes or {}).items():
            assert old in text
            text = text.replace(old, new)
        (plugin,) = json.loads(text)["plugins"]
        if plugin["ipam"].get("type") == "host-local":
            plugin["ipam"]["dataDir"] = str(self.data)
        self.add_network(name, plugin)

    async def attached(self) -> dict[str, list[str]]:
        """Return the addresses by short container ID, as ``weft ps`` shows them."""
        shown = await self.host.weft_command("ps", "--http-addr", self.host.http_socket)
        found = {}
        for line in shown.splitlines():
            container, _, *addresses = line.split()
            if container != "weave:expose":
                found[container] = addresses
        return found

    def fetch(self, address: str, port: int) -> str:
        """Return the first line that a TCP server sends to the host."""
        script = f"exec 3<>/dev/tcp/{address}/{port}; head -n1 <&3"
        return self.run("timeout", "20", "bash", "-c", script, check=False).stdout.strip()


def build_root(directory: Path) -> Path:
    """Make a root file system with one program, ``/server``."""
    root = directory / "rootfs"
    for name in ("proc", "sys", "dev", "etc", "run"):
        (root / name).mkdir(parents=True)
    subprocess.run(
        ["gcc", "-std=gnu2x", "-O2", "-static", "-Wall", "-Werror", "-o", root / "server", SOURCE],
        check=True,
    )
    return root


def _podman_has_cni() -> bool:
    # without privileges, even this command leaves podman's pause process running
    if shutil.which("podman") is None or why_no_nodes():
        return False
    version = subprocess.check_output(["podman", "--version"], text=True).split()[-1]
    return int(version.partition(".")[0]) < 5


#: Marks of tests in which podman calls our plugins. Debian 13 has no podman that does.
PODMAN_WITH_CNI = [
    pytest.mark.skipif(not _podman_has_cni(), reason="needs podman 4: later ones have no CNI"),
]


def wait_for_cleanup(node: RuntimeLabHost) -> None:
    """Wait for the ``podman container cleanup`` that conmon runs after a container's end.

    It may outlast ``podman rm``, and would write to the storage while that is deleted.
    """
    users = ("pgrep", "--full", f"{node.directory}/storage")
    until_sync(lambda: node.run(*users, check=False).returncode == 1, "podman ends")


class Podman:
    """podman with storage of its own, and with the CNI back end if it has one."""

    def __init__(self, node: RuntimeLabHost) -> None:
        self._node = node
        self._containers: set[str] = set()
        directory = node.directory
        backend = "cni" if _podman_has_cni() else "netavark"
        configuration = directory / "containers.conf"
        configuration.write_text(
            "[network]\n"
            f'network_backend = "{backend}"\n'
            f'cni_plugin_dirs = ["{node.bin}", "{REFERENCE}"]\n'
            f'network_config_dir = "{node.configs}"\n'
            "[engine]\n"
            'cgroup_manager = "cgroupfs"\n'
            'events_logger = "file"\n'
            'lock_type = "file"\n'  # else all podmans of this machine share theirs
            'runtime = "runc"\n'
        )
        self.command = ["env", f"CONTAINERS_CONF={configuration}", shutil.which("podman") or ""]
        self.command += [f"--root={directory}/storage", f"--runroot={directory}/runroot"]
        # the overlay driver may leave a mount behind
        self.command += [f"--tmpdir={directory}/tmp", "--storage-driver=vfs"]

    def __call__(self, *arguments: str, check: bool = True) -> str:
        """Run a podman command."""
        return self._node.run(*self.command, *arguments, check=check).stdout.strip()

    def run(self, name: str, root: Path, *options: str) -> str:
        """Start a container from the root file system; its id."""
        limits = ["--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1000:1000"]
        parent = f"--cgroup-parent=/{self._node.host.control_group}"
        self._containers.add(name)
        return self(
            "run", "-d", "--name", name, parent, *limits, *options, "--rootfs", str(root), "/server"
        )

    def remove(self, name: str) -> None:
        """``podman rm``."""
        self("rm", "-f", "-t", "0", name)
        self._containers.discard(name)

    def address(self, name: str, network: str = "weave") -> str:
        """Return a container's address, as podman knows it."""
        networks = json.loads(
            self("inspect", name, "--format", "{{json .NetworkSettings.Networks}}")
        )
        return str(networks[network]["IPAddress"])

    def netns(self, name: str) -> str:
        """Path of its namespace."""
        return self("inspect", name, "--format", "{{.NetworkSettings.SandboxKey}}")

    def ping(self, name: str, address: str) -> None:
        """From a container."""
        inside(self.netns(name), "ping", "-n", "-c2", "-i0.2", "-W5", address)

    def close(self) -> None:
        """Nothing of it stays on the machine."""
        for name in list(self._containers):
            self("rm", "-f", "-t", "0", name, check=False)
        wait_for_cleanup(self._node)
