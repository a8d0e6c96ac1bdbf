"""Tests of network namespaces whose mounts do not propagate to the node, as with iproute2 7."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cli.daemon import Daemon
from tests.cni.calls.runtime import STUB
from tests.containers.wires import RealBridge, interface, make_bridge
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.liveness.sources import netns_ident
from weftnet.containers.namespace_search import Namespaces
from weftnet.host.files import HostFiles
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket


@contextmanager
def mounted_elsewhere(path: Path) -> Iterator[int]:
    """Mount a new network namespace in another mount namespace, and yield a process of that."""
    path.parent.mkdir(parents=True)
    path.touch()
    argv = ["unshare", "--mount", "sh", "-c", f"unshare --net={path} echo; exec cat"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"\n"
        yield process.pid


@in_new_netns
def test_a_path_means_what_it_means_to_process_1(tmp_path: Path) -> None:
    path, root = "/var/run/netns/blue", tmp_path / "host"
    with (
        mounted_elsewhere(root / path[1:]) as pid,
        RealBridge.up() as bridge,
        RouteSocket() as host,
    ):
        (tmp_path / "proc/1").mkdir(parents=True)
        (tmp_path / "proc/1/root").symlink_to(f"/proc/{pid}/root{root}")
        files = HostFiles(str(root), str(tmp_path / "proc"))
        with files.netns(path) as netns:
            assert netns_ident(files, path) == netns_ident(files, netns.fileno())
            wanted = DesiredInterface("c1", (interface("10.32.0.2/12"),))
            end = find_link(host, bridge.attacher.attach(netns, wanted).host_ifname)
            with Namespaces(host, files).of(end) as found:
                assert found.ident == netns.ident


@in_new_netns
def test_a_node_that_sees_no_such_process_uses_the_stubs_directory(tmp_path: Path) -> None:
    make_bridge("weave")
    path = tmp_path / "netns/pod"
    config = {"cniVersion": "1.0.0", "name": "weave", "routerSocket": str(tmp_path / "cni.sock")}
    variables = {"COMMAND": "ADD", "CONTAINERID": "pod", "IFNAME": "eth0", "NETNS": str(path)}
    (tmp_path / "weave-net").symlink_to(STUB)
    with mounted_elsewhere(path) as pid, Daemon(tmp_path) as node, RouteSocket() as host:
        attach = ("attach", f"--netns={path}", "net:10.32.2.0/24", "other")
        assert "is not a network namespace" in node.refuses(*attach)
        enter = ["nsenter", f"--target={pid}", "--mount"]
        added = subprocess.run(
            [*enter, tmp_path / "weave-net"],
            input=json.dumps(config).encode(),
            env=os.environ | {f"CNI_{name}": value for name, value in variables.items()},
            stdout=subprocess.PIPE,
            check=True,
        )
        assert node.says(*attach) == "10.32.2.1\n"

        port = json.loads(added.stdout)["interfaces"][-2]["name"]
        assert find_link(host, port) is not None
        subprocess.run([*enter, "umount", path], check=True)
        until_sync(lambda: find_link(host, port) is None, "the namespace has ended")
