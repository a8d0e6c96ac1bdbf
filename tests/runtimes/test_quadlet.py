"""The Quadlet of examples/: podman's generator takes it, and the container keeps its address."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from configparser import ConfigParser
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cni.calls.runtime import inside
from tests.control.processes import ROOT
from tests.runtimes.host import TIMEOUT_S, Node, Podman, build_root
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

EXAMPLE = ROOT / "examples" / "web.container"
#: Where podman 4.4 and newer has it.
GENERATORS = [Path("/usr/lib/podman/quadlet"), Path("/usr/libexec/podman/quadlet")]


def test_the_unit_that_podman_makes_of_it(tmp_path: Path) -> None:
    """Where podman has no generator yet, its keys are still those of podman-systemd.unit(5)."""
    unit = ConfigParser(interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(EXAMPLE)
    assert set(unit["Container"]) <= {"ContainerName", "Image", "PublishPort"}
    shutil.copy(EXAMPLE, tmp_path)
    for generator in filter(Path.exists, GENERATORS):
        environment = {"QUADLET_UNIT_DIRS": str(tmp_path)}
        made = subprocess.check_output([generator, "-dryrun"], env=environment, text=True)
        assert re.search("ExecStart=.* run --name web .* --rm ", made)
        assert f"ExecStartPost={unit['Service']['ExecStartPost']}\n" in made


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.skipif(shutil.which("podman") is None, reason="podman is not installed")
@pytest.mark.anyio
async def test_it_has_its_address_after_each_start() -> None:
    """Run the commands of the unit, with a container that needs no image."""
    (line,) = re.findall("^ExecStartPost=(.*)$", EXAMPLE.read_text(), re.MULTILINE)
    attach = shlex.split(line.replace("$$", "$"))
    with tempfile.TemporaryDirectory(prefix="weft-") as short:
        folder = Path(short)
        root = build_root(folder)
        async with Lab(1, containers=0) as lab:
            node = Node(lab.hosts[0], folder / "host")
            podman = Podman(node)
            for name, argv in (("podman", podman.command), ("weft", weft_argv())):
                program = node.folder / name
                program.write_text(f'#!/bin/sh\nexec {shlex.join(argv)} "$@"\n')
                program.chmod(0o755)
            path = f"{node.folder}:{os.environ['PATH']}"
            http = str(folder / "weave.sock")

            def run(*argv: str) -> str:
                return node.run(*argv, PATH=path, WEAVE_HTTP_ADDR=http).stdout.strip()

            seen = set()
            with launched(node, folder, http):
                gateway = run("weft", "expose")
                try:
                    for _ in range(2):
                        podman.run("web", root, "--replace", "--rm", "--network", "none")
                        run(*attach)
                        pid = podman("inspect", "web", "--format", "{{.State.Pid}}")
                        inside(f"/proc/{pid}/ns/net", "ping", "-n", "-c1", "-W5", gateway)
                        seen.add(run("weft", "ps", "web").split()[-1])
                        podman("rm", "-v", "-f", "-i", "web")
                finally:
                    podman.close()
            assert len(seen) == 1, seen


@contextmanager
def launched(node: Node, folder: Path, http: str) -> Iterator[None]:
    """Run a node that sees the processes of this machine, as podman does."""
    places = ("--control-socket", folder / "router.sock", "--db-prefix", folder / "weft-")
    process = subprocess.Popen(
        [
            *("nsenter", f"--net={node.host.namespace.net_path}", *weft_argv()),
            *("launch", "--http-addr", http, *places),
        ],
        env=weft_environment(),
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + TIMEOUT_S
        status = (*weft_argv(), "status", "--http-addr", http)
        while node.run(*status, check=False).returncode:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        yield
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)
