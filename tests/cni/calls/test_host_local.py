"""Tests of the built-in IPAM plugin host-local, alone and inside weave-net.

Its files are compared with those of the reference plugin.
"""

from __future__ import annotations

import fcntl
import json
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.cni.calls.runtime import Pod, RealCniService
from tests.cni.calls.shapes import check_result
from weftnet.cni.result import SUPPORTED

pytestmark = [pytest.mark.netns, pytest.mark.slow]

OURS, THEIRS = "weft-host-local", "host-local"
SUBNET = "10.60.0.0/24"

Config = Callable[..., dict[str, Any]]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return the data directory of host-local for this test."""
    return tmp_path / "networks"


@pytest.fixture
def config(node: RealCniService, directory: Path) -> Config:
    """Return a function that makes a configuration of host-local from its ``ipam`` keys."""

    def make(top: dict[str, Any] | None = None, **ipam: Any) -> dict[str, Any]:
        keys = ipam or {"subnet": SUBNET}
        return node.config(
            ipam={"type": "host-local", "dataDir": str(directory), **keys}, **(top or {})
        )

    return make


def ips(shape: dict[str, Any]) -> list[str]:
    return [one["address"] for one in shape["ips"]]


# --- keys -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_one_subnet(node: RealCniService, pod: Pod, config: Config, plugin: str) -> None:
    result = node.add(pod, config(), plugin=plugin)
    assert result["ips"] == [{"address": "10.60.0.2/24", "gateway": "10.60.0.1"}]
    node.delete(pod, config(), plugin=plugin)


@pytest.mark.parametrize("version", SUPPORTED)
def test_shape_of_every_version(
    node: RealCniService, pod: Pod, config: Config, version: str
) -> None:
    routes = [{"dst": "0.0.0.0/0"}]
    given = config({"cniVersion": version}, subnet=SUBNET, routes=routes)
    check_result(node.add(pod, given, plugin=OURS), version)
    node.delete(pod, given, plugin=OURS)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_range_gateway_and_routes(
    node: RealCniService, pod: Pod, config: Config, plugin: str
) -> None:
    given = config(
        subnet=SUBNET,
        rangeStart="10.60.0.100",
        rangeEnd="10.60.0.110",
        gateway="10.60.0.100",
        routes=[{"dst": "0.0.0.0/0"}, {"dst": "192.0.2.0/24", "gw": "10.60.0.9"}],
    )
    result = node.add(pod, given, plugin=plugin)
    assert ips(result) == ["10.60.0.101/24"]
    assert result["routes"] == given["ipam"]["routes"]
    node.delete(pod, given, plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_sets_give_one_address_each_the_short_form_first(
    node: RealCniService, pod: Pod, config: Config, plugin: str
) -> None:
    given = config(
        subnet=SUBNET,
        ranges=[
            [{"subnet": "10.61.0.0/24"}, {"subnet": "10.62.0.0/24"}],
            [{"subnet": "fd00:60::/64"}],
        ],
    )
    result = node.add(pod, given, plugin=plugin)
    assert ips(result) == ["10.60.0.2/24", "10.61.0.2/24", "fd00:60::2/64"]
    node.delete(pod, given, plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_ranges_of_the_runtime_come_first(
    node: RealCniService, pod: Pod, config: Config, plugin: str
) -> None:
    top = {"runtimeConfig": {"ipRanges": [[{"subnet": "10.70.0.0/24"}]]}}
    given = config(top, subnet=SUBNET)
    assert ips(node.add(pod, given, plugin=plugin)) == [
        "10.70.0.2/24",
        "10.60.0.2/24",
    ]
    node.delete(pod, given, plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_resolver(
    node: RealCniService, pod: Pod, config: Config, plugin: str, tmp_path: Path
) -> None:
    file = tmp_path / "resolv.conf"
    file.write_text(
        "# a comment\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n"
        "domain example.org\nsearch a.example b.example\noptions ndots:2 edns0\n"
    )
    given = config(subnet=SUBNET, resolvConf=str(file))
    assert node.add(pod, given, plugin=plugin)["dns"] == {
        "nameservers": ["192.0.2.1", "192.0.2.2"],
        "domain": "example.org",
        "search": ["a.example", "b.example"],
        "options": ["ndots:2", "edns0"],
    }
    node.delete(pod, given, plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
@pytest.mark.parametrize("ask", ["runtime", "args", "variable"])
def test_requested_address(
    node: RealCniService, pod: Pod, config: Config, plugin: str, ask: str
) -> None:
    variables = {"CNI_ARGS": "IgnoreUnknown=1;IP=10.60.0.50"} if ask == "variable" else {}
    top: dict[str, Any] = {}
    if ask == "runtime":
        top = {"runtimeConfig": {"ips": ["10.60.0.50/24"]}}
    elif ask == "args":
        top = {"args": {"cni": {"ips": ["10.60.0.50"]}}}
    result = node.add(pod, config(top), plugin=plugin, **variables)
    assert ips(result) == ["10.60.0.50/24"]
    node.delete(pod, config(), plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
@pytest.mark.parametrize("address", ["10.60.0.1", "10.99.0.1", "10.60.0.2"])
def test_invalid_requested_address(
    node: RealCniService, pod: Pod, config: Config, plugin: str, address: str, directory: Path
) -> None:
    other = node.pod("holder")
    node.add(other, config(), plugin=plugin)
    node.call("ADD", config(), pod, plugin=plugin, CNI_ARGS=f"IP={address}").assert_failed()
    assert {path.name for path in (directory / "weave").iterdir()} == {
        "10.60.0.2",
        "last_reserved_ip.0",
        "lock",
    }


@pytest.mark.parametrize(
    "ipam",
    [
        {"subnet": "10.60.0.0/31"},
        {"subnet": "fd00::/127"},
        {"subnet": "10.60.0.1/24"},
        {"subnet": SUBNET, "rangeStart": "10.61.0.1"},
        {"subnet": SUBNET, "rangeEnd": "10.61.0.1"},
        {"subnet": SUBNET, "rangeStart": "10.60.0.9", "rangeEnd": "10.60.0.8"},
        {"subnet": SUBNET, "gateway": "x"},
        {"ranges": [[{"subnet": SUBNET}, {"subnet": "fd00::/64"}]]},
        {"ranges": [[{"subnet": SUBNET}, {"subnet": SUBNET}]]},
        {"ranges": [[{"subnet": SUBNET}], [{"subnet": "10.60.0.0/16"}]]},
        {"ranges": [[]]},
        {"ranges": []},
        {"ranges": "x"},
        {"routes": []},
    ],
)
def test_invalid_ranges(
    node: RealCniService, pod: Pod, config: Config, ipam: dict[str, Any]
) -> None:
    assert node.call("ADD", config(**ipam), pod, plugin=OURS).code == 7
    node.call("ADD", config(**ipam), pod, plugin=THEIRS).assert_failed()


@pytest.mark.parametrize(("version", "fine"), [("0.2.0", False), ("0.3.0", True)])
def test_two_of_a_family_need_a_version(
    node: RealCniService, pod: Pod, config: Config, version: str, fine: bool
) -> None:
    ranges = [[{"subnet": SUBNET}], [{"subnet": "10.61.0.0/24"}]]
    given = config({"cniVersion": version}, ranges=ranges)
    assert (node.call("ADD", given, pod, plugin=OURS).status == 0) is fine
    node.delete(pod, given, plugin=OURS)


# --- files ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_files(
    node: RealCniService, pod: Pod, config: Config, plugin: str, directory: Path
) -> None:
    node.add(pod, config(), plugin=plugin)
    network = directory / "weave"
    assert network.stat().st_mode & 0o777 == 0o755
    held = network / "10.60.0.2"
    assert held.read_bytes() == f"{pod.container}\r\neth0".encode()
    # the reference of Debian 12 leaves it to the umask
    assert plugin == THEIRS or held.stat().st_mode & 0o777 == 0o600
    assert (network / "last_reserved_ip.0").read_bytes() == b"10.60.0.2"
    assert (network / "lock").exists()
    node.delete(pod, config(), plugin=plugin)
    assert not held.exists()
    assert (network / "last_reserved_ip.0").read_bytes() == b"10.60.0.2"


@pytest.mark.parametrize(("first", "second"), [(OURS, THEIRS), (THEIRS, OURS)])
def test_files_are_compatible_with_the_reference_plugin(
    node: RealCniService, config: Config, directory: Path, first: str, second: str
) -> None:
    given = config(
        subnet="10.60.0.0/29", ranges=[[{"subnet": "10.61.0.0/29"}], [{"subnet": "fd00:60::/64"}]]
    )
    pods = [node.pod(f"turn{number}") for number in range(5)]
    found = []
    for turn, one in enumerate(pods):
        plugin = (first, second)[turn % 2]
        found.append(ips(node.add(one, given, plugin=plugin)))
    assert [one[0] for one in found] == [f"10.60.0.{n}/29" for n in range(2, 7)]
    assert [one[2] for one in found] == [f"fd00:60::{n}/64" for n in range(2, 7)]
    # full, for both
    late = node.pod("late")
    assert node.call("ADD", given, late, plugin=OURS).code == 103
    node.call("ADD", given, late, plugin=THEIRS).assert_failed()
    # each sees and takes back what the other gave
    newest = {**given, "cniVersion": "1.0.0"}
    node.call("CHECK", {**newest, "prevResult": {"cniVersion": "1.0.0"}}, pods[0], plugin=second)
    node.delete(pods[0], given, plugin=second)
    node.delete(pods[1], given, plugin=first)
    assert ips(node.add(late, given, plugin=second))[0] == "10.60.0.2/29"
    node.delete(late, given, plugin=first)
    for one in pods[2:]:
        node.delete(one, given, plugin=second)
    left = {path.name for path in (directory / "weave").iterdir()}
    assert left == {"lock", "last_reserved_ip.0", "last_reserved_ip.1", "last_reserved_ip.2"}


def test_allocation_order_matches_the_reference_plugin(
    node: RealCniService, config: Config, tmp_path: Path
) -> None:
    ranges = [
        [
            {"subnet": "10.60.0.0/29", "rangeStart": "10.60.0.4", "gateway": "10.60.0.5"},
            {"subnet": "10.61.0.0/29", "rangeEnd": "10.61.0.3"},
        ]
    ]
    seen: dict[str, list[Any]] = {}
    for plugin in (OURS, THEIRS):
        directory = str(tmp_path / plugin)
        given = config(ranges=ranges, dataDir=directory)
        chosen: list[Any] = []
        pods = [node.pod(f"walk{number}") for number in range(6)]
        for step in (0, 1, "-0", 2, 3, "-1", 4, 0, 5):
            if isinstance(step, str):
                node.delete(pods[int(step[1:])], given, plugin=plugin)
            else:
                outcome = node.call("ADD", given, pods[step], plugin=plugin)
                chosen.append(ips(outcome.result) if outcome.status == 0 else "full")
        seen[plugin] = chosen
    assert seen[OURS] == seen[THEIRS]


def test_records_for_the_next_boot(node: RealCniService, config: Config) -> None:
    """By them addresses are given back after a reboot; DEL and GC end them."""
    pods = [node.pod(f"boot{number}") for number in range(3)]
    files = [f"{pod.container}@eth0.lent" for pod in pods]
    for pod in pods:
        node.add(pod, config(), plugin=OURS)
    assert set(files) <= set(node.records())
    node.delete(pods[0], config(), plugin=OURS)
    valid = [{"containerID": pods[1].container, "ifname": "eth0"}]
    top = {"cniVersion": "1.1.0", "cni.dev/valid-attachments": valid}
    node.call("GC", config(top), plugin=OURS).assert_empty()
    assert set(files) & set(node.records()) == {files[1]}
    node.delete(pods[1], config(), plugin=OURS)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_a_repeated_add_is_refused(
    node: RealCniService, pod: Pod, config: Config, plugin: str
) -> None:
    node.add(pod, config(), plugin=plugin)
    error = node.call("ADD", config(), pod, plugin=plugin).error
    assert "duplicate allocation is not allowed" in error["msg"]
    # another interface is another matter
    second = node.add(pod, config(), plugin=plugin, ifname="net1")
    assert ips(second) == ["10.60.0.3/24"]


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_old_files_with_the_id_alone(
    node: RealCniService, pod: Pod, config: Config, plugin: str, directory: Path
) -> None:
    (directory / "weave").mkdir(parents=True)
    (directory / "weave" / "10.60.0.9").write_text(pod.container)
    given = {**config(), "prevResult": {"cniVersion": "1.0.0", "ips": []}}
    node.call("CHECK", given, pod, plugin=plugin).assert_empty()
    node.delete(pod, config(), plugin=plugin)
    assert not (directory / "weave" / "10.60.0.9").exists()


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_del_of_nothing(node: RealCniService, pod: Pod, config: Config, plugin: str) -> None:
    node.delete(pod, config(), plugin=plugin)


@pytest.mark.parametrize("plugin", [OURS, THEIRS])
def test_check(node: RealCniService, pod: Pod, config: Config, plugin: str) -> None:
    previous = {"cniVersion": "1.0.0", "ips": []}
    given = {**config(), "prevResult": previous}
    node.call("CHECK", given, pod, plugin=plugin).assert_failed()
    node.add(pod, config(), plugin=plugin)
    node.call("CHECK", given, pod, plugin=plugin).assert_empty()


def test_concurrent_calls_while_the_lock_is_held(
    node: RealCniService, config: Config, directory: Path
) -> None:
    first = node.pod("lock-first")
    node.add(first, config(), plugin=OURS)
    pods = [node.pod(f"lock{number}") for number in range(70)]
    with (directory / "weave" / "lock").open() as lock, ThreadPoolExecutor(8) as threads:
        fcntl.flock(lock, fcntl.LOCK_EX)
        calls = [threads.submit(node.call, "ADD", config(), one, plugin=OURS) for one in pods]
        # held by another, host-local waits, and holds up nothing else
        node.add(first)
        node.delete(first)
        assert not any(one.done() for one in calls)
        fcntl.flock(lock, fcntl.LOCK_UN)
        given = {ips(one.result().result)[0] for one in calls}
    assert len(given) == len(pods)


def test_a_failing_set_releases_the_addresses_of_the_others(
    node: RealCniService, pod: Pod, config: Config, directory: Path
) -> None:
    small = {"subnet": "10.61.0.0/30", "rangeEnd": "10.61.0.1"}
    given = config(ranges=[[{"subnet": SUBNET}], [small]])
    assert node.call("ADD", given, pod, plugin=OURS).code == 103
    assert not (directory / "weave" / "10.60.0.2").exists()


def test_empty_file_of_a_crash(node: RealCniService, config: Config, directory: Path) -> None:
    network = directory / "weave"
    network.mkdir(parents=True)
    for name, age_s in (("10.60.0.2", 120), ("10.60.0.3", 5)):
        (network / name).touch()
        then = time.time() - age_s
        os.utime(network / name, (then, then))
    first, second = node.pod("empty1"), node.pod("empty2")
    assert ips(node.add(first, config(), plugin=OURS)) == ["10.60.0.2/24"]
    assert ips(node.add(second, config(), plugin=OURS)) == ["10.60.0.4/24"]


def test_gc_drops_what_is_not_valid(node: RealCniService, config: Config, directory: Path) -> None:
    pods = [node.pod(f"gc{number}") for number in range(3)]
    for one in pods:
        node.add(one, config(), plugin=OURS)
    valid = [{"containerID": pods[1].container, "ifname": "eth0"}]
    given = config({"cniVersion": "1.1.0", "cni.dev/valid-attachments": valid})
    node.call("GC", given, plugin=OURS).assert_empty()
    assert [path.name for path in (directory / "weave").glob("10.*")] == ["10.60.0.3"]
    assert node.call("GC", config({"cniVersion": "1.1.0"}), plugin=OURS).code == 7


def test_status_of_a_full_range(node: RealCniService, pod: Pod, config: Config) -> None:
    given = config({"cniVersion": "1.1.0"}, subnet="10.60.0.0/30")
    node.call("STATUS", given, plugin=OURS).assert_empty()
    node.add(pod, given, plugin=OURS)
    assert node.call("STATUS", given, plugin=OURS).code == 50


def test_unusable_directory(node: RealCniService, pod: Pod, config: Config, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    given = config(subnet=SUBNET, dataDir=str(tmp_path / "file"))
    assert node.call("ADD", given, pod, plugin=OURS).code == 5


# --- inside weave-net -----------------------------------------------------------------------------


def test_inside_weave_net(node: RealCniService, pod: Pod, config: Config, directory: Path) -> None:
    other = node.pod("first-of-bridge")
    node.add(other)  # so that the bridge has an address
    given = config(subnet="10.32.240.0/24", routes=[{"dst": "0.0.0.0/0"}])
    result = node.add(pod, given)
    assert ips(result) == ["10.32.240.2/24"]
    assert pod.routes()["default"] == "10.32.240.1"
    assert (directory / "weave" / "10.32.240.2").exists()
    node.call("CHECK", {**given, "prevResult": result}, pod).assert_empty()
    valid: dict[str, Any] = {"cni.dev/valid-attachments": []}
    node.call("GC", {**given, "cniVersion": "1.1.0", **valid}).assert_empty()
    assert not (directory / "weave" / "10.32.240.2").exists()
    assert pod.links() == {"lo"}
    node.delete(other)


def test_first_container_gives_the_bridge_its_gateway(
    node: RealCniService, pod: Pod, config: Config, directory: Path
) -> None:
    node.bridge("local")
    given = config({"name": "local", "bridge": "local"}, subnet="10.80.0.0/24")
    try:
        result = node.add(pod, given)
        held = json.loads(node.host.run("ip", "-j", "-4", "addr", "show", "dev", "local"))
        assert held[0]["addr_info"][0]["local"] == "10.80.0.3"
        assert (directory / "local" / "10.80.0.3").read_text().startswith("weave-expose")
        assert result["routes"] == [{"dst": "0.0.0.0/0", "gw": "10.80.0.3"}]
        valid: dict[str, Any] = {"cni.dev/valid-attachments": []}
        node.call("GC", {**given, "cniVersion": "1.1.0", **valid}).assert_empty()
        assert (directory / "local" / "10.80.0.3").exists()
    finally:
        node.host.run("ip", "link", "del", "local")
        for entry in (node.directory / "state" / "cni").glob("weave-expose*"):
            entry.unlink()


# --- inside the node's own range ------------------------------------------------------------------


def test_an_address_in_the_nodes_range_is_claimed(
    node: RealCniService, pod: Pod, config: Config, directory: Path
) -> None:
    given = config(subnet="10.32.250.0/24", routes=[])
    assert ips(node.add(pod, given)) == ["10.32.250.2/24"]
    assert node.allocations()[pod.container] == ["10.32.250.2/24"]
    other = node.pod("wants-the-same")
    ours = node.config(ipam={"routes": []})
    assert node.call("ADD", ours, other, CNI_ARGS="IP=10.32.250.2").code == 104
    node.delete(pod, given)
    node.add(other, ours, CNI_ARGS="IP=10.32.250.2")
    # now it is the allocator's, and host-local gives the next one
    assert ips(node.add(pod, given)) == ["10.32.250.3/24"]
    node.delete(pod, given)
    error = node.call("ADD", given, pod, CNI_ARGS="IP=10.32.250.2").error
    assert error["code"] == 104
    assert other.container in error["msg"]
    assert node.call("ADD", config(subnet="10.32.250.0/30", routes=[]), pod).code == 104
    assert list((directory / "weave").glob("10.*")) == []
    assert pod.container not in node.allocations()
    node.delete(other, ours)


def test_a_failed_attachment_leaves_no_claim(
    node: RealCniService, pod: Pod, config: Config
) -> None:
    given = config({"mtu": 67}, subnet="10.32.250.0/24", routes=[])
    assert node.call("ADD", given, pod).code == 7
    assert pod.container not in node.allocations()


def test_behind_another_plugin_it_is_claimed_too(
    node: RealCniService, pod: Pod, config: Config
) -> None:
    given = config({"type": "bridge", "bridge": "theirs"}, subnet="10.32.250.0/24")
    given["ipam"]["type"] = OURS
    try:
        assert ips(node.add(pod, given)) == ["10.32.250.2/24"]
        assert node.allocations()[pod.container] == ["10.32.250.2/24"]
        node.delete(pod, given)
        assert pod.container not in node.allocations()
    finally:
        node.host.run("ip", "link", "del", "theirs", check=False)
