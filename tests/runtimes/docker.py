"""Harness that runs a real dockerd, with its containerd, on a lab host.

::

    async with Lab(2, containers=0) as lab:
        first, second = await start_dockers(*lab.hosts)
        await lab.start_weft()
        await first("run", "-d", "--name", "web1", "box", "sleep", "999")

The host gets its own /run, so its node finds /var/run/docker.sock, /run/docker/plugins and
/run/docker/netns; from outside they are below ``host.run_path``. Processes, files and control
groups end with the lab.

The programs are those that ``tools/setup.sh test`` unpacks. ``WEFT_DOCKER_BIN`` names a directory
that is searched before them, for another version of Docker.
"""

from __future__ import annotations

import io
import os
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

import anyio
import pytest

from tests.lab.cgroups import prepare_for_runtime
from weftnet.lab.host import Host
from weftnet.lab.process import CommandError, Completed, Process

IMAGE = "box"
TIMEOUT_S = 120.0

_BUILD = Path(__file__).parents[2] / "build"
_UNPACKED = ("docker.io/usr/sbin", "docker.io/usr/bin", "docker-cli/usr/bin", "tini/usr/bin")
_CONTAINERD = """\
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
[grpc]
address = "/run/containerd/docker.sock"
"""


def search_path() -> str:
    """Return a PATH with Docker's programs."""
    chosen = os.environ.get("WEFT_DOCKER_BIN")
    unpacked = [str(_BUILD / "packages" / each) for each in _UNPACKED]
    return os.pathsep.join([*([chosen] if chosen else []), *unpacked, os.environ["PATH"]])


def static_busybox() -> str | None:
    """Return the path of a busybox that needs no libraries."""
    top = _BUILD / "packages/busybox-static"
    return shutil.which("busybox", path=f"{top}/bin:{top}/usr/bin")


def missing() -> list[str]:
    """Return the programs that a test with Docker needs, and this machine lacks."""
    programs = ("dockerd", "docker", "containerd", "runc", "iptables")
    lacking = [name for name in programs if not shutil.which(name, path=search_path())]
    return lacking if static_busybox() else [*lacking, "busybox-static"]


#: Marks of tests with a dockerd.
NEEDS_DOCKER = [
    pytest.mark.netns,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(missing()), reason=f"needs {', '.join(missing())}"),
]


@cache
def box_archive() -> bytes:
    """Return a root file system as tar: a static busybox with all its applets."""
    busybox = static_busybox()
    assert busybox is not None
    applets = subprocess.check_output([busybox, "--list"], text=True).split()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, mode in (("bin", 0o755), ("etc", 0o755), ("tmp", 0o1777)):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, mode
            tar.addfile(entry)
        tar.add(busybox, "bin/busybox")
        for name in sorted(set(applets) - {"busybox"}):
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
    return archive.getvalue()


async def prepare_host(host: Host) -> None:
    """Give a host its own /run, /etc, /var/lib and the control groups, by docker.sh; once."""
    if not (host.run_path / "disk").exists():
        await prepare_for_runtime(host, Path(__file__).with_suffix(".sh"), TIMEOUT_S)


class Docker:
    """The Docker of one host. ``options`` are further options of dockerd."""

    def __init__(self, host: Host, options: Sequence[str] = ()) -> None:
        self.host = host
        self.options = list(options)
        #: The command that runs dockerd, if any.
        self.wrapper: Sequence[str] = ()
        #: The daemon's socket, as seen from outside the lab.
        self.socket = host.run_path / "docker.sock"
        self.environment = {
            "PATH": search_path(),
            "HOME": "/run/docker-client",
            "DOCKER_CONFIG": "/run/docker-client",
        }
        self.daemon: Process | None = None
        self._containerd: Process | None = None

    async def start(self) -> None:
        """Start dockerd and wait until it serves; later starts find the data of the first."""
        assert self.daemon is None, "dockerd runs"
        first = self._containerd is None
        if first:
            await self._start_containerd()
        host = self.host
        (host.run_path / "docker.pid").unlink(missing_ok=True)
        self.daemon = host.spawn(
            *self.wrapper,
            "dockerd",
            "--containerd=/run/containerd/docker.sock",
            "--storage-driver=vfs",
            "--exec-opt=native.cgroupdriver=cgroupfs",
            f"--cgroup-parent=/{host.control_group}",  # with v1, the root is the machine's
            "--default-ulimit=nofile=1024:1024",
            *self._init_option(),
            *self.options,
            env=self.environment,
        )
        limit = time.monotonic() + TIMEOUT_S
        while not self.socket.exists() or (await self.run("version", check=False)).returncode:
            await _keep_waiting(self.daemon, limit)
        if first:
            await self.run("import", "-", IMAGE, stdin=box_archive())

    @staticmethod
    def _init_option() -> list[str]:
        """Name the program for ``--init``: Debian's docker-init is a link into another package."""
        tini = shutil.which("tini-static", path=search_path())
        return [f"--init-path={tini}"] if tini else []

    async def _start_containerd(self) -> None:
        host = self.host
        await prepare_host(host)
        (host.run_path / "containerd.toml").write_text(_CONTAINERD)
        self._containerd = host.spawn(
            "containerd", "--config=/run/containerd.toml", env=self.environment
        )
        limit = time.monotonic() + TIMEOUT_S
        while not (host.run_path / "containerd/docker.sock").exists():
            await _keep_waiting(self._containerd, limit)

    async def stop(self) -> None:
        """Stop dockerd by SIGTERM. It stops its containers, each within its ``--stop-timeout``."""
        await self._end(signal.SIGTERM)

    async def kill(self) -> None:
        """Kill dockerd by SIGKILL. Its containers run on, until the next dockerd ends them."""
        await self._end(signal.SIGKILL)

    async def _end(self, signal_number: int) -> None:
        if self.daemon is not None:
            await self.daemon.stop(signal_number, TIMEOUT_S)
            self.daemon.close()
            self.daemon = None

    async def run(
        self,
        *arguments: str,
        check: bool = True,
        stdin: bytes = b"",
        env: Mapping[str, str] | None = None,
    ) -> Completed:
        """Run a docker command, with more variables ``env``."""
        return await self.host.run(
            "docker",
            *arguments,
            check=check,
            stdin=stdin,
            env={**self.environment, **(env or {})},
            timeout_s=TIMEOUT_S,
        )

    async def __call__(self, *arguments: str, check: bool = True) -> str:
        """Run a docker command and return its output, stripped."""
        return (await self.run(*arguments, check=check)).stdout.strip()

    def netns_path(self, described: dict) -> str:
        """Return an inspected container's namespace, which is mounted only where dockerd runs."""
        key = described["NetworkSettings"]["SandboxKey"]
        return f"/proc/{self.daemon.pid}/root{key.removeprefix('/var')}"

    def log(self) -> str:
        """Return the end of the running dockerd's log."""
        return self.daemon.stderr()[-4000:] if self.daemon else ""


async def _keep_waiting(process: Process, limit: float) -> None:
    if process.returncode is not None or time.monotonic() > limit:
        raise CommandError(f"{process.argv[0]} does not start: {process.describe()}")
    await anyio.sleep(0.05)


async def start_dockers(*hosts: Host, options: Sequence[str] = ()) -> list[Docker]:
    """Start a Docker on each of the hosts, all at once."""
    dockers = [Docker(host, options) for host in hosts]
    async with anyio.create_task_group() as group:
        for docker in dockers:
            group.start_soon(docker.start)
    return dockers
