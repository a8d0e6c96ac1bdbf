"""This program starts containers inside the virtual machine, on cgroup v2.

    python -m tests.vm.containers CHOSEN

Each check starts a container with a memory limit, and returns the limit that the kernel shows. It
runs on the plain host and in a container like a CI job's. In both places, no cgroup controller is
enabled beforehand. inside.py describes CHOSEN and the results.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from tests.kernel.guest import RESULTS, put_result
from tests.lab.kubernetes.node import KubeNode
from tests.runtimes import docker, netavark
from tests.runtimes.host import Podman, RuntimeLabHost, wait_for_cleanup
from tests.systemd import roots
from tests.systemd.machine import Machine, Switch
from tests.tree import ROOT
from tests.vm.probes import expect
from weftnet.lab import cgroups, syscalls
from weftnet.lab.lab import Lab

_Starter = Callable[[Path], Awaitable[str]]
_LIMIT: Final = 64 << 20
_OPTIONS: Final = ("--network=none", f"--memory={_LIMIT}")
_SHOW_LIMIT: Final = ("/bin/busybox", "cat", "/sys/fs/cgroup/memory.max")
_LOGIN: Final = "user.slice"
_JOB: Final = "job"


def missing() -> list[str]:
    """Return the programs that the starters need, and this machine lacks."""
    programs = ("podman", "systemd-nspawn", "debootstrap", str(netavark.QUADLET))
    return docker.missing() + [name for name in programs if not shutil.which(name)]


def _write_root(directory: Path) -> Path:
    root = directory / "rootfs"
    (root / "bin").mkdir(parents=True)
    shutil.copy(str(docker.static_busybox()), root / "bin")
    return root


def _write_bundle(directory: Path, group: str) -> None:
    """Write an OCI bundle for runc, with the CPU shares that kubelet gives a pod's sandbox."""
    mounts = {"/proc": "proc", "/dev": "tmpfs", "/sys/fs/cgroup": "cgroup"}
    config = {
        "ociVersion": "1.0.2",
        "root": {"path": _write_root(directory).name},
        "process": {"args": _SHOW_LIMIT, "cwd": "/"},
        "mounts": [
            {"destination": at, "type": kind, "source": kind} for at, kind in mounts.items()
        ],
        "linux": {
            "cgroupsPath": group,
            "resources": {"cpu": {"shares": 2}, "memory": {"limit": _LIMIT}},
            "namespaces": [{"type": each} for each in ("mount", "pid", "cgroup")],
        },
    }
    (directory / "config.json").write_text(json.dumps(config))


async def kubernetes_host(_: Path) -> str:
    """Run runc as containerd does; the second host must not see the groups of the first."""
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        for host in lab.hosts:
            await KubeNode(host).prepare()
        in_own_group = 'grep -x $$ "/sys/fs/cgroup$(sed -n s/^0:://p /proc/$$/cgroup)/cgroup.procs"'
        await first.run("sh", "-c", in_own_group)
        _write_bundle(first.run_path / "pod", "/k8s.io/pod")
        done = await first.run("runc", "run", "--bundle=/run/pod", "pod")
        await first.run("test", "-e", "/sys/fs/cgroup/k8s.io")
        await second.run("test", "!", "-e", "/sys/fs/cgroup/k8s.io")
        return done.stdout


async def docker_host(_: Path) -> str:
    """Leave the container running, so that the lab has to end it."""
    async with Lab(1, containers=0) as lab:
        (run,) = await docker.start_dockers(*lab.hosts)
        ident = await run("run", "--detach", *_OPTIONS, docker.IMAGE, "sleep", "999")
        return await run("exec", ident, *_SHOW_LIMIT)


async def podman_host(directory: Path) -> str:
    root = _write_root(directory)
    (root / "server").write_text("#!/bin/busybox sh\nexec /bin/busybox sleep 999\n")
    (root / "server").chmod(0o755)
    async with Lab(1, containers=0) as lab:
        podman = Podman(RuntimeLabHost(lab.hosts[0], directory / "h1"))
        try:
            return podman("exec", podman.run("box", root, *_OPTIONS), *_SHOW_LIMIT)
        finally:
            podman.close()


async def podman_5_host(directory: Path) -> str:
    async with Lab(1, containers=0) as lab:
        podman = netavark.Podman5(RuntimeLabHost(lab.hosts[0], directory / "h1"), with_driver=False)
        shown = podman(" ".join(["run", "--rm", *_OPTIONS, netavark.IMAGE, *_SHOW_LIMIT]))
        wait_for_cleanup(podman.node)
        return shown


async def image_build(directory: Path) -> str:
    """Build as tools/image.sh does."""
    root = _write_root(directory)
    (root / "Containerfile").write_text(f"FROM scratch\nCOPY . /\nRUN {json.dumps(_SHOW_LIMIT)}\n")
    argv = ["unshare", "--mount", "bash", "-c", 'source tools/common.sh; podman_in "$@"', "-"]
    argv += [str(directory), "--storage-driver=vfs", "build", "--isolation=oci", "--network=host"]
    argv += [f"--memory={_LIMIT}", "--cgroupns=private", str(root)]
    done = await anyio.run_process(argv, stderr=subprocess.STDOUT, check=False)
    output = done.stdout.decode()
    assert done.returncode == 0, output
    return next(filter(str.isdigit, output.splitlines()), output)


async def booted_host(directory: Path) -> str:
    """Let the host's systemd make the container's group, as Docker and podman do there."""
    with (
        Switch() as switch,
        Machine("h1", "192.0.2.1", str(roots.debian()), directory, switch) as host,
    ):
        shutil.copy(str(shutil.which("runc")), host.path("/usr/local/bin"))
        _write_bundle(host.path("/root/box"), "system.slice:runc:box")
        return host.run("runc", "--systemd-cgroup", "run", "--bundle=/root/box", "box")


def _start(starter: _Starter, own_group: str, group_of_init: str) -> None:
    with tempfile.TemporaryDirectory(dir="/run") as directory:
        expect(anyio.run(starter, Path(directory)).strip(), str(_LIMIT))
    expect([each.name for each in cgroups.ROOT.iterdir() if each.is_dir()], [own_group])
    expect(Path("/proc/self/cgroup").read_text().strip(), f"0::/{own_group}")
    expect(Path("/proc/1/cgroup").read_text().strip(), f"0::/{group_of_init}")


def on_a_host(starter: _Starter) -> None:
    """Start it from a login's group, as under systemd. No process of the machine may be moved."""
    (cgroups.ROOT / _LOGIN).mkdir()
    (cgroups.ROOT / _LOGIN / "cgroup.procs").write_text("0")
    _start(starter, _LOGIN, "")


def in_a_job(starter: _Starter) -> None:
    """Start it as under ``docker run --privileged --init``: the root cgroup has processes."""

    def init() -> None:
        (cgroups.ROOT / _JOB / "cgroup.procs").write_text("0")
        syscalls.unshare(syscalls.CLONE_NEWCGROUP | syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
        syscalls.mount("proc", "/proc", "proc")
        syscalls.unmount(str(cgroups.ROOT))
        syscalls.mount("none", str(cgroups.ROOT), "cgroup2")
        fault = _in_child(partial(_start, starter, cgroups.LEAF, cgroups.LEAF))
        assert not fault, fault

    cgroups.delegate()
    (cgroups.ROOT / _JOB).mkdir()
    syscalls.unshare(syscalls.CLONE_NEWPID)
    fault = _in_child(init)
    assert not fault, fault


def _in_child(function: Callable[[], None]) -> str:
    """Run a function in a child process, and reap orphans meanwhile; return its error, if any."""
    with tempfile.TemporaryFile("w+", dir="/run") as fault:
        if (child := os.fork()) == 0:
            try:
                function()
            except BaseException:  # noqa: BLE001  (the parent reports it)
                print(traceback.format_exc(), file=fault, flush=True)
            os._exit(0)
        while (ended := os.wait())[0] != child:
            pass
        fault.seek(0)
        return f"ended with the wait status {ended[1]}" if ended[1] else fault.read()


_STARTERS: Final = (
    kubernetes_host,
    docker_host,
    podman_host,
    podman_5_host,
    image_build,
    booted_host,
)
CHECKS: Final = {
    f"{starter.__name__}-{place.__name__}": partial(place, starter)
    for starter in _STARTERS
    for place in (on_a_host, in_a_job)
}


def _run(names: list[str]) -> None:
    os.environ["PATH"] += f":{ROOT / 'build/bin'}"
    enabled = cgroups.ROOT / "cgroup.subtree_control"
    for name in names:
        put_result(RESULTS, name, _in_child(CHECKS[name]))
        for group in filter(Path.is_dir, cgroups.ROOT.iterdir()):
            cgroups.remove(group.name)
        enabled.write_text(" ".join(f"-{each}" for each in enabled.read_text().split()))


if __name__ == "__main__":
    _run([list(CHECKS)[int(each)] for each in sys.argv[1].split(",")])
