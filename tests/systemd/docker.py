"""Booted hosts with Debian's Docker under its own unit, Compose, and the images of the examples.

There is no registry, so the images are made of the host's own busybox and Redis.
"""

from __future__ import annotations

import json
import shutil

from tests.systemd.machine import Machine
from tests.tree import ROOT

COMPOSE = ROOT / "build/conda/bin/docker-compose"

#: The host's root is an overlay mount, on which there can be no other, and it may not raise limits.
_DAEMON = {
    "storage-driver": "vfs",
    "dns": ["127.0.0.1"],  # instead of Docker's default, which is a public resolver
    "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 1024, "Hard": 1024}},
}
_IMAGES = r"""
cd "$(mktemp -d)"
mkdir bin tmp
cp /usr/bin/busybox bin/
for applet in $(busybox --list); do test -e "bin/$applet" || ln -s busybox "bin/$applet"; done
tar -c . | docker import - busybox
tar -chP /usr/bin/redis-server $(ldd /usr/bin/redis-server | grep -o '/[^ ]*') |
    docker import --change 'WORKDIR /data' - redis:7
"""


def start_docker_host(host: Machine) -> None:
    """Boot a host of ``roots.with_docker``, and give it Compose and the images."""
    host.write("/etc/docker/daemon.json", json.dumps(_DAEMON))
    host.write("/etc/resolv.conf", "")
    host.boot()
    assert host.is_active("docker"), host.run("journalctl", "--unit=docker", "--lines=30")
    plugins = host.path("/usr/local/lib/docker/cli-plugins")
    plugins.mkdir(parents=True)
    shutil.copy(COMPOSE, plugins)
    host.shell(_IMAGES)


def inspect(host: Machine, container: str, field: str) -> str:
    """Return a field of Docker's description of a container, such as ``.State.Running``."""
    return host.run("docker", "inspect", f"--format={{{{{field}}}}}", container).strip()
