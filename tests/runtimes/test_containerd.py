"""Tests of Weftnet under containerd's CRI plugin, which is driven as a kubelet would drive it."""

from __future__ import annotations

import platform
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cni.calls.runtime import REFERENCE
from tests.lab.oci_image import build_image
from tests.runtimes.containerd import IMAGE, Containerd
from tests.runtimes.cri import Cri, SandboxConfig
from tests.runtimes.host import RuntimeLabHost, build_root
from tests.waiting import until_sync
from weftnet.containers.runtimes.cri.sandboxes import list_sandboxes
from weftnet.lab.lab import Lab

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which("containerd") is None, reason="containerd is not installed"),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the image is made for x86-64"),
]


@pytest.fixture
def short() -> Iterator[Path]:
    """Make a directory with a short path, for sockets."""
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        yield Path(directory)


@pytest.mark.anyio
async def test_sandbox_made_checked_and_removed(short: Path) -> None:
    root = build_root(short)
    build_image(root / "server", IMAGE, short / "pause.tar")
    async with Lab(1) as lab:
        (host,) = lab.hosts
        node = RuntimeLabHost(host, short / "h1")
        node.bin.mkdir()
        node.configs.mkdir()
        shutil.copy(REFERENCE / "loopback", node.bin)
        containerd = Containerd(
            node.directory,
            node.bin,
            node.configs,
            prefix=("nsenter", f"--net={host.namespace.net_path}"),
        )
        try:
            containerd.wait()
            containerd.load(short / "pause.tar")
            with Cri(containerd.socket) as cri:
                # the network is there when the node is, and not before
                assert not cri.ready()["NetworkReady"]
                await host.start_weft(peers=[], attach=False)
                node.setup_cni()
                until_sync(lambda: cri.ready()["NetworkReady"], "network ready")
                sandboxes = [
                    cri.run(SandboxConfig(f"pod{n}", f"uid{n}", 8080 + n)) for n in range(2)
                ]
                addresses = [cri.address(one) for one in sandboxes]
                attached = await node.attached()
                assert attached == {
                    one[:12]: [f"{address}/12"]
                    for one, address in zip(sandboxes, addresses, strict=True)
                }
                # by what it takes them for gone if their DEL is lost
                followed = host.run_path / "cni-pods"
                pods = {path.name.partition("@")[0] for path in followed.iterdir()}
                assert pods == set(sandboxes)
                assert list_sandboxes([containerd.socket]) == set(sandboxes)
                for address in addresses:
                    assert node.fetch(address, 80) == "hello"
                assert node.fetch("127.0.0.1", 8081) == "hello"
                for one in sandboxes:
                    cri.stop(one)
                    cri.remove(one)
                assert await node.attached() == {}
                assert list(followed.iterdir()) == []
        except BaseException:
            print(containerd.log())
            raise
        finally:
            containerd.close()
