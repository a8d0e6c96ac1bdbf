"""Tests of podman with the CNI back end and runc, on two hosts of a mesh."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.cni.calls.runtime import REFERENCE, Outcome, run_plugin
from tests.runtimes.host import DOCUMENT, PODMAN_WITH_CNI, Podman, RuntimeLabHost, build_root
from weftnet.lab.lab import Lab

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(300),
    *PODMAN_WITH_CNI,
]


@pytest.fixture
def short() -> Iterator[Path]:
    """Make a directory whose path is short enough for podman."""
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        yield Path(directory)


@asynccontextmanager
async def hosts(
    directory: Path, *options: str
) -> AsyncIterator[tuple[list[RuntimeLabHost], list[Podman]]]:
    """Two hosts in a mesh, launched with ``options``, each with our plugins and a podman."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        await first.start_weft(*options, peers=[second.address], attach=False)
        await second.start_weft(*options, peers=[first.address], attach=False)
        await first.wait_established(1)
        nodes = [RuntimeLabHost(host, directory / host.name) for host in (first, second)]
        for node in nodes:
            node.setup_cni()
            node.host.sysctl({"net/ipv4/ip_forward": 1})  # as every host of containers has it
        podmans = [Podman(node) for node in nodes]
        try:
            yield nodes, podmans
        finally:
            for podman in podmans:
                podman.close()


@pytest.mark.anyio
async def test_containers_of_two_hosts(short: Path) -> None:
    root = build_root(short)
    async with hosts(short) as (nodes, podmans):
        ids = [
            podman.run(f"c{number}", root, "--network", "weave", "-p", f"{8080 + number}:80")
            for number, podman in enumerate(podmans)
        ]
        addresses = [podman.address(f"c{number}") for number, podman in enumerate(podmans)]
        for number, node in enumerate(nodes):
            attached = await node.attached()
            assert attached == {ids[number][:12]: [f"{addresses[number]}/12"]}
        podmans[0].ping("c0", addresses[1])
        podmans[1].ping("c1", addresses[0])
        # published ports
        assert nodes[0].fetch("127.0.0.1", 8080) == "hello"
        assert nodes[1].fetch(nodes[0].host.address, 8080) == "hello"
        # control is unreachable: removal succeeds all the same, and is made good when it is back
        nodes[0].host.kill_control()
        podmans[0].remove("c0")
        nodes[0].setup_cni()  # which waits for the node
        assert await nodes[0].attached() == {}
        for number in (0, 1):
            podmans[number].run("again", root, "--network", "weave")
        podmans[0].ping("again", podmans[1].address("again"))
        for podman in podmans:
            podman.remove("again")
        podmans[1].remove("c1")
        for node in nodes:
            assert await node.attached() == {}
            assert not [port for port in node.host.ports() if port.startswith("vethwepl")]


@pytest.mark.daily
@pytest.mark.anyio
async def test_documented_networks_on_two_hosts(short: Path) -> None:
    root = build_root(short)
    async with hosts(short) as (nodes, podmans):
        everywhere = []
        for number, (node, podman) in enumerate(zip(nodes, podmans, strict=True), start=1):
            node.add_documented("storage")
            node.add_documented("local", {"10.60.1.": f"10.60.{number}."})
            networks = [f"--network={name}" for name in ("weave", "storage", "local")]
            podman.run("all", root, *networks)
            everywhere += [podman.address("all", name) for name in ("weave", "storage", "local")]
        assert everywhere[2::3] == ["10.60.1.1", "10.60.2.1"]
        for podman in podmans:
            for address in everywhere:
                podman.ping("all", address)
        for podman in podmans:
            podman.remove("all")


@pytest.mark.daily
@pytest.mark.anyio
async def test_documented_outbound_access_with_host_local(short: Path) -> None:
    root = build_root(short)
    async with hosts(short) as (nodes, podmans):
        node, podman = nodes[0], podmans[0]
        (outbound,) = re.findall(r'`("gateway": .*\}\])`', DOCUMENT)
        node.add_documented("local", {'"routes": []': outbound})
        (expose,) = re.findall(r"`weft (expose .*? 10\.60\..*?)`", DOCUMENT)
        await node.host.weft_command(*expose.split(), "--http-addr", node.host.http_socket)
        podman.run("out", root, "--network", "local")
        assert podman.address("out", "local") == "10.60.1.2"
        podman.ping("out", nodes[1].host.address)
        podman.remove("out")


@pytest.mark.daily
@pytest.mark.anyio
async def test_host_local_and_the_reference_plugin_share_a_directory(short: Path) -> None:
    root = build_root(short)
    async with hosts(short) as (nodes, podmans):
        node, podman = nodes[0], podmans[0]
        ipam = {
            "type": "host-local",
            "subnet": "10.60.0.0/24",
            "dataDir": str(node.data),
            "routes": [],
        }
        node.add_network("local", {"type": "weave-net", "ipam": ipam})
        podman.run("two", root, "--network", "weave", "--network", "local")
        assert podman.address("two", "local") == "10.60.0.2"
        assert (node.data / "local" / "10.60.0.2").exists()
        # the reference plugin goes on in the directory, and ours after it
        config = {"cniVersion": "1.0.0", "name": "local", "type": "host-local", "ipam": ipam}
        outcome = reference(node, "ADD", config)
        assert outcome.result["ips"][0]["address"] == "10.60.0.3/24"
        podman.run("three", root, "--network", "local")
        assert podman.address("three", "local") == "10.60.0.4"
        podman.remove("two")
        podman.remove("three")
        reference(node, "DEL", config).assert_empty()
        assert list((node.data / "local").glob("10.*")) == []
        assert await node.attached() == {}


def reference(node: RuntimeLabHost, command: str, config: Mapping[str, object]) -> Outcome:
    """Call the reference host-local for a container called ``other``."""
    environment = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": "other",
        "CNI_NETNS": "/var/run/netns/other",
        "CNI_IFNAME": "eth0",
        "CNI_PATH": str(REFERENCE),
    }
    return run_plugin(
        REFERENCE / "host-local",
        json.dumps(config).encode(),
        environment,
        node.host.namespace.net_path,
    )
