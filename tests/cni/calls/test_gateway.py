"""Tests of gateways of several CNI networks and bridges, whichever gets its container first."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cni.calls.runtime import Pod, RealCniService, running

pytestmark = [pytest.mark.netns, pytest.mark.slow]

NETWORKS: dict[str, dict[str, Any]] = {
    "weave": {},
    "small": {"subnet": "10.32.5.0/24"},
    "beside": {"subnet": "10.32.192.0/20"},
}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RealCniService]:
    """Start a node whose bridge has no address; half of the range is the default subnet."""
    with running(tmp_path, "10.32.0.0/16", "10.32.0.0/17") as made:
        yield made


def addresses(node: RealCniService, bridge: str = "weave") -> dict[str, str]:
    """Address → label on a bridge."""
    shown = json.loads(node.host.run("ip", "-j", "-4", "addr", "show", "dev", bridge))
    return {
        f"{one['local']}/{one['prefixlen']}": one["label"]
        for each in shown
        for one in each["addr_info"]
    }


def reaches(node: RealCniService, pod: Pod, gateway: str) -> None:
    """Check that the container reaches its gateway, and the host the container."""
    pod.run("ping", "-n", "-c1", "-W5", gateway)
    node.host.run("ping", "-n", "-c1", "-W5", pod.addresses()[0].partition("/")[0])


@pytest.mark.parametrize("first", range(3))
def test_whichever_network_is_first_all_are_served_alike(node: RealCniService, first: int) -> None:
    names = list(NETWORKS)
    for name in names[first:] + names[:first]:
        pod = node.pod(name)
        node.add(pod, node.config(name=name, ipam=NETWORKS[name]))
        reaches(node, pod, pod.routes()["default"])
    assert sorted(one.partition("/")[2] for one in addresses(node)) == ["17", "20"]
    assert list(node.allocations()["weave:expose"]) == list(addresses(node))


def test_a_network_of_host_local_has_a_gateway_of_its_own(node: RealCniService) -> None:
    ipam = {
        "type": "host-local",
        "subnet": "10.99.5.0/24",
        "dataDir": str(node.directory / "local"),
    }
    for name, keys in (("weave", {}), ("local", ipam), ("again", {})):
        pod = node.pod(name)
        node.add(pod, node.config(name=name, ipam=keys))
        reaches(node, pod, pod.routes()["default"])
    assert len(addresses(node)) == 2


@pytest.mark.parametrize("chosen", [False, True])
def test_the_gateway_that_host_local_names(node: RealCniService, chosen: bool) -> None:
    """On a bridge of the user's it is there, unless the configuration means somebody else."""
    node.bridge("storage")
    ipam: dict[str, Any] = {"subnet": "10.99.5.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
    ipam |= {"type": "host-local", "dataDir": str(node.directory / "local")}
    ipam |= {"gateway": "10.99.5.1"} if chosen else {}
    for name in ("c1", "c2"):
        pod = node.pod(name)
        config = node.config(name="local", bridge="storage", ipam=ipam)
        shape = node.add(pod, config)
        assert shape["ips"][0]["gateway"] == pod.routes()["default"] == "10.99.5.1"
        if not chosen:
            reaches(node, pod, "10.99.5.1")
    assert addresses(node, "storage") == ({} if chosen else {"10.99.5.1/24": "storage:weft"})


def test_containers_that_start_together_share_one_gateway(node: RealCniService) -> None:
    """Ask host-local, too, which would give each caller another gateway."""
    node.bridge("storage")
    ipam = {
        "type": "host-local",
        "subnet": "10.99.5.0/24",
        "dataDir": str(node.directory / "local"),
    }
    config = json.dumps(node.config(name="local", bridge="storage", ipam=ipam)).encode()
    pods = [node.pod(f"c{number}") for number in range(12)]
    started = []
    for pod in pods:
        variables = {"CNI_COMMAND": "ADD", "CNI_IFNAME": "eth0", "CNI_PATH": "/"}
        variables |= {"CNI_CONTAINERID": pod.container, "CNI_NETNS": pod.netns}
        process = subprocess.Popen(
            [str(node.executable("weave-net"))],
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        )
        assert process.stdin is not None
        process.stdin.write(config)
        process.stdin.close()
        started.append(process)
    assert [process.wait(60) for process in started] == [0] * len(pods)
    (gateway,) = addresses(node, "storage")
    assert {pod.routes()["default"] for pod in pods} == {gateway.partition("/")[0]}


def test_bridges_of_the_user_have_marked_gateways(node: RealCniService) -> None:
    for number, bridge in enumerate(("storage", "blue", "green")):
        node.bridge(bridge)
        ipam = {"subnet": f"10.32.{200 + number}.0/24"}
        pod = node.pod(bridge)
        config = node.config(name=bridge, bridge=bridge, ipam=ipam)
        node.add(pod, config)
        reaches(node, pod, pod.routes()["default"])
        assert list(addresses(node, bridge).values()) == [f"{bridge}:weft"]
        assert node.allocations()[f"weave:expose:{bridge}"] == list(addresses(node, bridge))
    assert addresses(node) == {}


@pytest.mark.parametrize("routes", [None, [{"dst": "0.0.0.0/0"}]])
def test_no_default_route_where_no_gateway_can_be(
    node: RealCniService, routes: list[Any] | None
) -> None:
    """The host looks for addresses of the default subnet behind its own bridge."""
    node.bridge("storage")
    pod, other = node.pod("c1"), node.pod("c2")
    ipam = {} if routes is None else {"routes": routes}
    config = node.config(name="storage", bridge="storage", ipam=ipam)
    node.add(pod, config)
    assert list(pod.routes()) == ["10.32.0.0/17"]
    assert addresses(node, "storage") == {}
    node.add(other)
    reaches(node, other, other.routes()["default"])


def test_an_address_asked_for_by_hand(node: RealCniService) -> None:
    """There is a default route only if the bridge can serve the subnet."""
    for number, (address, gateway) in enumerate(
        (("10.32.7.7/24", True), ("192.168.7.7/24", False), ("10.32.200.9/32", False))
    ):
        pod = node.pod(f"c{number}")
        config = node.config(runtimeConfig={"ips": [address]})
        node.add(pod, config)
        assert pod.addresses() == [address]
        assert ("default" in pod.routes()) == gateway


def test_a_default_route_without_gateway_has_the_bridges(node: RealCniService) -> None:
    pod = node.pod("c1")
    config = node.config(ipam={"routes": [{"dst": "0.0.0.0/0"}, {"dst": "224.0.0.0/4"}]})
    node.add(pod, config)
    (gateway,) = addresses(node)
    assert pod.routes()["default"] == gateway.partition("/")[0]
    reaches(node, pod, pod.routes()["default"])
