"""Helpers that boot hosts with Debian's Docker service, Compose, and the images of the examples.

There is no registry, so the images are made of the host's own busybox, nginx and Redis.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.systemd import roots
from tests.systemd.examples import ADDRESSES
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.tree import ROOT

COMPOSE = ROOT / "build/conda/bin/docker-compose"
NEEDS_DOCKER_HOSTS = [
    *NEEDS_MACHINES,
    pytest.mark.skipif(not COMPOSE.exists(), reason="needs Compose, which micromamba installs"),
]

Hosts = tuple[Machine, Machine]

#: The host may not raise limits.
_DAEMON = {
    "storage-driver": "overlay2",
    "dns": ["127.0.0.1"],  # instead of Docker's default, which is a public resolver
    "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 1024, "Hard": 1024}},
}
_IMAGES = r"""
ln -s /usr/bin/gzip /usr/local/bin/unpigz  # faster than the code of a dockerd that is not optimised
cd "$(mktemp -d)"
mkdir bin tmp
cp /usr/bin/busybox bin/
for applet in $(busybox --list); do test -e "bin/$applet" || ln -s busybox "bin/$applet"; done
tar -c . | docker import - busybox
"""
SERVER_IMAGES = r"""
tar -chP /usr/bin/redis-server $(ldd /usr/bin/redis-server | grep -o '/[^ ]*') |
    docker import --change 'WORKDIR /data' - redis:7
tar -chP /usr/sbin/nginx $(ldd /usr/sbin/nginx | grep -o '/[^ ]*') /etc/passwd /etc/group \
    /var/lib/nginx /var/log/nginx --no-recursion /run |
    docker import --change 'CMD ["nginx", "-g", "daemon off;"]' - nginx
"""


def on_both(hosts: Hosts, step: Callable[[Machine], object]) -> None:
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(step, hosts))


@contextmanager
def docker_hosts(directory: Path, programs: Path | None = None) -> Iterator[Hosts]:
    """Boot the two hosts of the manual's examples; ``programs`` is a further layer."""
    lower = roots.with_docker()
    if programs is not None:
        lower = f"{programs}:{lower}"
    with ExitStack() as held:
        switch = held.enter_context(Switch())
        first, second = (Machine(*each, lower, directory, switch) for each in ADDRESSES.items())
        for host in (first, second):
            held.push(host)
        on_both((first, second), start_docker_host)
        yield first, second


def start_docker_host(host: Machine) -> None:
    """Boot a host of ``roots.with_docker``, and give it Compose and the image busybox."""
    host.write("/etc/docker/daemon.json", json.dumps(_DAEMON))
    host.write("/etc/resolv.conf", "")
    host.add_disk("/var/lib/docker")
    host.boot()
    assert host.is_active("docker"), host.run("journalctl", "--unit=docker", "--lines=30")
    plugins = host.path("/usr/local/lib/docker/cli-plugins")
    plugins.mkdir(parents=True)
    shutil.copy(COMPOSE, plugins)
    host.shell(_IMAGES)


def inspect(host: Machine, container: str, field: str) -> str:
    """Return a field of Docker's description of a container, such as ``.State.Running``."""
    return host.run("docker", "inspect", f"--format={{{{{field}}}}}", container).strip()
