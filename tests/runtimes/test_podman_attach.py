"""Tests of ``weft attach`` for containers of a podman that runs without its API service.

The node has the restrictions of its systemd unit.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.control.processes import ROOT
from tests.runtimes.host import TIMEOUT_S, Podman, RuntimeLabHost, build_root
from tests.waiting import until_sync
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = [
    pytest.mark.netns,
    pytest.mark.anyio,
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which("podman") is None, reason="podman is not installed"),
]

AS_USER = ("--user=1000", "--sysctl=net.ipv4.ip_unprivileged_port_start=0")


def confined(protected: Path) -> list[str]:
    """Return a command that runs another with the unit's capabilities and a read-only directory."""
    unit = (ROOT / "deploy/systemd/weft.service").read_text()
    (line,) = re.findall("^CapabilityBoundingSet=(.*)$", unit, re.MULTILINE)
    kept = line.lower().replace("cap_", "+").replace(" ", ",")
    protect = 'mount --bind -o ro "$0" "$0" && exec "$@"'
    return [
        *("unshare", "--mount", "sh", "-c", protect, str(protected)),
        *("setpriv", "--no-new-privs", f"--bounding-set=-all,{kept}"),
    ]


@pytest.mark.daily
async def test_it_comes_back_until_it_is_removed() -> None:
    with tempfile.TemporaryDirectory(prefix="weft-") as short:
        directory = Path(short)
        root = build_root(directory)
        async with Lab(1, containers=0) as lab:
            node = RuntimeLabHost(lab.hosts[0], directory / "host")
            podman = Podman(node)
            program = directory / "podman"
            program.write_text(f'#!/bin/sh\nexec {" ".join(podman.command)} "$@"\n')
            program.chmod(0o755)
            http = str(directory / "weave.sock")
            places = (
                "--control-socket",
                directory / "router.sock",
                "--db-prefix",
                directory / "weft-",
            )
            launch = subprocess.Popen(  # noqa: ASYNC220 - the whole test blocks
                [
                    *(
                        "nsenter",
                        f"--net={node.host.namespace.net_path}",
                        *confined(node.directory),
                    ),
                    *(*weft_argv(), "launch", "--http-addr", http, *places),
                ],
                env=weft_environment(),
            )

            def weft(*words: str, check: bool = True) -> str:
                path = f"{directory}:{weft_environment()['PATH']}"
                done = node.run(*weft_argv(), *words, check=check, PATH=path, WEAVE_HTTP_ADDR=http)
                return done.stdout.strip()

            def seen(path: str) -> str:
                pid = podman("inspect", "web", "--format", "{{.State.Pid}}")
                return Path(f"/proc/{pid}/{path}").read_text()

            try:
                until_sync(lambda: "weave:expose" in weft("ps", check=False), "a node")
                podman.run("web", root, "--network=none", "--hostname=shop", *AS_USER)
                address = weft("attach", "--rewrite-hosts", "web")
                listed = weft("ps", "web")
                podman("restart", "-t", "0", "web")
                until_sync(lambda: "000000E0" in seen("net/route"), "the interface")
                assert seen("root/etc/hosts").startswith(f"{address}\tshop")
                assert weft("ps", "web") == listed

                podman("stop", "-t", "0", "web")
                until_sync(lambda: not weft("ps", "web"), "it is not listed")
                assert f"{address}/12 reserved" in weft("audit")
                podman("start", "web")
                until_sync(lambda: weft("ps", "web") == listed, "it is listed")

                podman.remove("web")
                until_sync(lambda: "nothing" in weft("audit", check=False), "a release")
            finally:
                launch.terminate()  # first, since the node runs podman too
                launch.wait(TIMEOUT_S)
                podman.close()
