"""Helpers that boot hosts with Debian's Docker service, Compose, and the images of the examples.

There is no registry, so the images are made of the host's own busybox and Redis, and of programs
that the set-up has installed on this machine.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterator, Sequence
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
REDIS_IMAGE = r"""
tar -chP /usr/bin/redis-server $(ldd /usr/bin/redis-server | grep -o '/[^ ]*') |
    docker import --change 'WORKDIR /data' - redis:7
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


def import_program(
    host: Machine,
    image: str,
    program: Path,
    arguments: Sequence[str] = (),
    directories: Sequence[str] = (),
) -> None:
    """Give a host an image that runs a program of this machine, with its libraries."""
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
    with tarfile.open(host.path("/srv/image.tar"), "w", dereference=True) as archive:
        archive.add(program, f"usr/bin/{program.name}")
        for name, path in re.findall(r"(?:(\S+) => )?(/\S+) \(", listed):
            archive.add(path, f"usr/lib/{name}" if name else path)  # the loader has no name
        for path in ("/etc/passwd", "/etc/group"):
            archive.add(host.path(path), path)
        for path in directories:
            archive.add(host.path("/srv"), path, recursive=False)
    entrypoint = f"--change=ENTRYPOINT {json.dumps([program.name, *arguments])}"
    host.run("docker", "import", entrypoint, "/srv/image.tar", image)


def inspect(host: Machine, container: str, field: str) -> str:
    """Return a field of Docker's description of a container, such as ``.State.Running``."""
    return host.run("docker", "inspect", f"--format={{{{{field}}}}}", container).strip()
