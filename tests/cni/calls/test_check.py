"""Tests of the CNI commands VERSION, CHECK, STATUS and GC.

Ref: docs/protocol/cni.md#other-commands.
"""

from __future__ import annotations

import os
import time
from typing import Any

import pytest

from tests.cni.calls.runtime import Pod, RealCniService
from weftnet.cni.result import SUPPORTED

pytestmark = pytest.mark.netns


@pytest.fixture
def result(node: RealCniService, pod: Pod) -> dict[str, Any]:
    """Return the result of ADD for the container, which the test removes."""
    return node.add(pod)


def checked(node: RealCniService, pod: Pod, result: dict[str, Any], **keys: Any) -> Any:
    return node.call("CHECK", node.config(prevResult=result, **keys), pod)


# --- VERSION --------------------------------------------------------------------------------------


@pytest.mark.parametrize("plugin", ["weave-net", "weave-ipam", "weft-host-local"])
@pytest.mark.parametrize(("stdin", "said"), [(b'{"cniVersion":"0.3.1"}', "0.3.1"), (b"", "1.1.0")])
def test_version(node: RealCniService, plugin: str, stdin: bytes, said: str) -> None:
    answer = node.call("VERSION", stdin, plugin=plugin, CNI_PATH=None).result
    assert answer == {"cniVersion": said, "supportedVersions": list(SUPPORTED)}


def test_version_reads_no_configuration(node: RealCniService) -> None:
    assert node.call("VERSION", b'{"cniVersion":"1.0.0","name":"/"}').status == 0
    assert node.call("VERSION", b"\xff not JSON").result["cniVersion"] == "1.1.0"


@pytest.mark.slow
def test_version_without_the_service(node: RealCniService) -> None:
    node.stop()
    assert node.call("VERSION", b"{}").result["supportedVersions"] == list(SUPPORTED)
    node.start()


# --- CHECK ----------------------------------------------------------------------------------------


def test_check_right_after_add(node: RealCniService, pod: Pod, result: dict[str, Any]) -> None:
    checked(node, pod, result).assert_empty()
    node.delete(pod)


@pytest.mark.parametrize("version", ["0.4.0", "1.1.0"])
def test_check_of_other_versions(node: RealCniService, pod: Pod, version: str) -> None:
    config = node.config(cniVersion=version)
    result = node.add(pod, config)
    node.call("CHECK", {**config, "prevResult": result}, pod).assert_empty()
    node.delete(pod, config)


@pytest.mark.parametrize("version", ["0.1.0", "0.3.1", None])
def test_check_needs_a_version(node: RealCniService, pod: Pod, version: str | None) -> None:
    assert node.call("CHECK", node.config(cniVersion=version), pod).code == 1


def test_check_needs_a_previous_result(
    node: RealCniService, pod: Pod, result: dict[str, Any]
) -> None:
    assert node.call("CHECK", None, pod).code == 7
    node.delete(pod)


@pytest.mark.parametrize("missing", ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"])
def test_check_needs_its_environment(node: RealCniService, pod: Pod, missing: str) -> None:
    without: dict[str, Any] = {missing: None}
    assert node.call("CHECK", None, pod, **without).code == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "ip link del eth0",
        "ip addr flush dev eth0",
        "ip route del default",
        "ip link set eth0 down",
    ],
)
def test_check_sees_the_container(
    node: RealCniService, pod: Pod, result: dict[str, Any], damage: str
) -> None:
    pod.run(*damage.split())
    assert checked(node, pod, result).code == 100
    node.delete(pod)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    ["ip link set {} nomaster", "ip link set {} down", "bridge link set dev {} hairpin off"],
)
def test_check_sees_the_hosts_end(
    node: RealCniService, pod: Pod, result: dict[str, Any], damage: str
) -> None:
    host_end = result["interfaces"][1]["name"]
    node.host.run(*damage.format(host_end).split())
    assert checked(node, pod, result).code == 100
    node.delete(pod)


def test_check_asks_ipam(node: RealCniService, pod: Pod, result: dict[str, Any]) -> None:
    (node.directory / "forget").touch()
    try:
        assert "address" in checked(node, pod, result).error["msg"]
    finally:
        (node.directory / "forget").unlink()
    node.delete(pod)


def test_check_of_what_was_never_added(node: RealCniService, pod: Pod) -> None:
    assert checked(node, pod, {"cniVersion": "1.0.0"}).code == 100


def test_check_tolerates_more(node: RealCniService, pod: Pod, result: dict[str, Any]) -> None:
    pod.run("ip", "addr", "add", "192.0.2.7/24", "dev", "eth0")
    pod.run("ip", "route", "add", "198.51.100.0/24", "via", "192.0.2.1")
    changed = {**result, "interfaces": [*result["interfaces"][:2]]}
    changed["interfaces"].append({**result["interfaces"][2], "mac": "02:00:00:00:00:01"})
    checked(node, pod, changed).assert_empty()
    node.delete(pod)


def test_check_compares_with_the_previous_result(
    node: RealCniService, pod: Pod, result: dict[str, Any]
) -> None:
    other = {**result, "ips": [{**result["ips"][0], "address": "10.32.99.99/16"}]}
    assert checked(node, pod, other).code == 100
    node.delete(pod)


@pytest.mark.slow
def test_check_without_the_service(node: RealCniService, pod: Pod, result: dict[str, Any]) -> None:
    node.stop()
    assert checked(node, pod, result).code == 11
    node.start()
    node.delete(pod)


# --- STATUS ---------------------------------------------------------------------------------------


def test_status(node: RealCniService) -> None:
    node.call("STATUS", node.config(cniVersion="1.1.0")).assert_empty()


def test_status_needs_a_version(node: RealCniService) -> None:
    assert node.call("STATUS", node.config(cniVersion="1.0.0")).code == 1


def test_status_not_ready(node: RealCniService) -> None:
    (node.directory / "not-ready").write_text("too few peers agree")
    try:
        error = node.call("STATUS", node.config(cniVersion="1.1.0", statusGrace=0)).error
        assert (error["code"], error["msg"]) == (50, "too few peers agree")
    finally:
        (node.directory / "not-ready").unlink()


@pytest.mark.slow
def test_status_succeeds_within_the_grace_period(node: RealCniService) -> None:
    config = node.config(cniVersion="1.1.0")
    node.call("STATUS", config).assert_empty()
    (node.directory / "not-ready").write_text("the router is not ready")
    try:
        node.call("STATUS", config).assert_empty()
        node.stop()
        node.call("STATUS", config).assert_empty()
        assert node.call("STATUS", config | {"statusGrace": 0}).code == 50
        served = node.directory / "cni.sock.served"
        os.utime(served, (1, time.time() - 61))
        assert node.call("STATUS", config).code == 50
        node.start()
        assert node.call("STATUS", config).code == 50
    finally:
        (node.directory / "not-ready").unlink()
    assert node.call("STATUS", config | {"statusGrace": -1}).code == 7


def test_status_without_a_bridge(node: RealCniService) -> None:
    assert node.call("STATUS", node.config(cniVersion="1.1.0", bridge="gone")).code == 51


def test_status_without_the_service(node: RealCniService) -> None:
    config = node.config(cniVersion="1.1.0", routerSocket=str(node.directory / "nobody"))
    error = node.call("STATUS", config).error
    assert error["code"] == 50
    assert "weft launch" in error["details"]


# --- GC -------------------------------------------------------------------------------------------


def collect(
    node: RealCniService,
    *valid: tuple[str, str],
    key: str = "cni.dev/valid-attachments",
    **more: Any,
) -> Any:
    entries = [{"containerID": one, "ifname": ifname} for one, ifname in valid]
    return node.call("GC", node.config(cniVersion="1.1.0", **{key: entries}, **more))


def test_gc_removes_what_is_not_valid(node: RealCniService, pod: Pod) -> None:
    stays = node.pod("gc-stays")
    for one in (pod, stays):
        node.add(one)
    collect(node, (stays.container, "eth0")).assert_empty()
    assert pod.links() == {"lo"}
    assert stays.links() == {"lo", "eth0"}
    assert pod.container not in node.allocations()
    assert stays.container in node.allocations()
    node.delete(stays)


def test_gc_of_nothing_valid_takes_everything_of_this_network(
    node: RealCniService, pod: Pod
) -> None:
    other = node.pod("gc-other")
    node.add(pod)
    node.add(other, node.config(name="other"))
    collect(node).assert_empty()
    assert pod.links() == {"lo"}
    assert other.links() == {"lo", "eth0"}
    assert "weave:expose" in node.allocations()
    node.delete(other, node.config(name="other"))


def test_gc_of_a_runtime_without_containers(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    # libcni's way to write an empty list
    config = node.config(cniVersion="1.1.0") | {"cni.dev/valid-attachments": None}
    node.call("GC", config).assert_empty()
    assert pod.links() == {"lo"}


def test_gc_knows_the_other_key(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    collect(node, (pod.container, "eth0"), key="cni.dev/attachments").assert_empty()
    assert pod.links() == {"lo", "eth0"}
    node.delete(pod)


def test_gc_without_its_key_does_nothing(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    assert node.call("GC", node.config(cniVersion="1.1.0")).code == 7
    assert pod.links() == {"lo", "eth0"}
    node.delete(pod)


def test_gc_continues_after_errors(node: RealCniService, pod: Pod) -> None:
    other = node.pod("gc-second")
    for one in (pod, other):
        node.add(one)
    (node.directory / "refuse").touch()
    try:
        assert collect(node).code == 100
    finally:
        (node.directory / "refuse").unlink()
    assert pod.links() == other.links() == {"lo"}
    collect(node).assert_empty()


def test_gc_needs_a_version_and_a_path(node: RealCniService) -> None:
    assert node.call("GC", node.config(**{"cni.dev/valid-attachments": []})).code == 1
    config = node.config(cniVersion="1.1.0", **{"cni.dev/valid-attachments": []})
    assert node.call("GC", config, CNI_PATH=None).code == 4


@pytest.mark.slow
def test_gc_of_one_interface_of_two(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"routes": []})
    node.add(pod)
    node.add(pod, config, ifname="net1")
    collect(node, (pod.container, "eth0")).assert_empty()
    assert pod.links() == {"lo", "eth0"}
    node.delete(pod)
