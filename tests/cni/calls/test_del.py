"""Tests of the CNI command DEL.

Ref: docs/protocol/cni.md#del.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod, RealCniService, running
from tests.waiting import until_sync
from weftnet.cni.pending_releases import file_name
from weftnet.cni.request import CniRequest

pytestmark = pytest.mark.netns


@pytest.mark.slow
def test_del_removes_interface_address_and_record(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    node.delete(pod)
    assert pod.links() == {"lo"}
    node.audit()


def test_repeated_del(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    node.delete(pod)
    node.delete(pod)


def test_unknown_container(node: RealCniService, pod: Pod) -> None:
    node.delete(pod)


@pytest.mark.parametrize("netns", [None, "", "/var/run/netns/gone"])
def test_without_netns(node: RealCniService, pod: Pod, netns: str | None) -> None:
    node.add(pod)
    node.delete(pod, CNI_NETNS=netns)
    assert pod.links() == {"lo"}


def test_netns_is_destroyed_before(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    pod.close()
    node.delete(pod, CNI_NETNS="")


@pytest.mark.parametrize("stdin", ["no name", "no version"])
def test_unreadable_configuration_is_success(node: RealCniService, pod: Pod, stdin: str) -> None:
    config = node.config(name=None) if stdin == "no name" else node.config(cniVersion="9.9.9")
    node.delete(pod, config)


def test_configuration_of_another_ipam(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    config = node.config(ipam={"type": "host-local", "dataDir": str(node.directory / "none")})
    node.delete(pod, config)


def test_del_of_one_network_leaves_the_others_interface(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    outcome = node.call("DEL", node.config(name="other"), pod)
    outcome.assert_empty()
    assert "network weave" in outcome.stderr
    assert pod.links() == {"lo", "eth0"}
    node.delete(pod)


def test_without_previous_result_or_ipam(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    node.delete(pod, {**node.config(), "ipam": None})


@pytest.mark.slow
def test_records_of_a_lost_disk(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    node.stop()
    for path in node.directory.glob("weft-*"):
        path.unlink()
    node.start()
    node.delete(pod)


@pytest.mark.slow
def test_a_failed_release_is_retried(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    (node.directory / "refuse").touch()
    try:
        outcome = node.call("DEL", None, pod)
        outcome.assert_empty()
        assert "the release is pending" in outcome.stderr
        assert pod.links() == {"lo"}
        assert pod.container in node.allocations()
        (entry,) = node.pending.iterdir()
        assert entry.name.startswith(f"{pod.container}@eth0.")
    finally:
        (node.directory / "refuse").unlink()
    # the next release wakes the one that waits
    other = node.pod("waker")
    node.delete(pod)
    node.delete(other)
    node.stop(signal.SIGKILL)
    node.start()
    assert list(node.pending.iterdir()) == []


@pytest.mark.slow
def test_service_is_down(node: RealCniService, pod: Pod) -> None:
    first = node.add(pod)["ips"][0]["address"]
    node.stop()
    outcome = node.call("DEL", None, pod)
    outcome.assert_empty()
    assert "the release is pending" in outcome.stderr
    (entry,) = node.pending.iterdir()
    assert entry.stat().st_mode & 0o777 == 0o600
    assert node.allocations()[pod.container] == [first]
    node.start()
    node.audit()
    assert pod.links() == {"lo"}


@pytest.mark.slow
def test_stub_and_service_name_the_file_alike(node: RealCniService, pod: Pod) -> None:
    node.stop()
    for plugin in ("weave-net", "weave-ipam"):
        config = node.config(name="a.b-c")
        node.delete(pod, config, plugin=plugin)
        variables = {"CNI_CONTAINERID": pod.container, "CNI_IFNAME": "eth0"}
        request = CniRequest(plugin, variables, b'{"name":"a.b-c"}')
        assert (node.pending / file_name(request)).exists()
    assert len(list(node.pending.iterdir())) == 2
    node.start()


def test_file_that_appears_while_the_service_runs(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    config = node.config(routerSocket=str(node.directory / "nobody.sock"))
    node.delete(pod, config)
    until_sync(lambda: pod.links() == {"lo"}, "released")
    until_sync(lambda: not list(node.pending.iterdir()), "taken up")


@pytest.mark.slow
def test_add_runs_the_pending_release_first(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    node.stop()
    node.delete(pod)
    (entry,) = node.pending.iterdir()
    kept = entry.read_bytes()
    node.start()
    node.add(pod)
    assert node.allocations()[pod.container] == pod.addresses()
    # were the file to come back now, it would take away what is in use: so it must be gone
    assert not entry.exists()
    assert kept
    node.delete(pod)


def test_del_fails_if_the_node_is_down_and_the_disk_unwritable(
    node: RealCniService, pod: Pod
) -> None:
    config = node.config(
        routerSocket=str(node.directory / "nobody.sock"), pendingDir="/proc/nowhere/pending"
    )
    error = node.call("DEL", config, pod).error
    assert error["code"] == 11
    assert "/proc/nowhere/pending" in error["details"]


@pytest.mark.slow
def test_unrelated_files_in_the_pending_directory_stay(node: RealCniService, pod: Pod) -> None:
    node.stop()
    node.pending.mkdir(parents=True, exist_ok=True)
    (node.pending / "readme").write_text("hello")
    (node.pending / "c@eth0.0").write_bytes(os.urandom(300))
    node.start()
    assert (node.pending / "readme").read_text() == "hello"
    for name in ("readme", "c@eth0.0"):
        (node.pending / name).unlink()


@pytest.mark.slow
def test_an_add_waits_for_a_pending_del_that_would_undo_it(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    (node.directory / "refuse").touch()
    try:
        node.delete(pod)
        error = node.call("ADD", None, pod).error
    finally:
        (node.directory / "refuse").unlink()
    assert (error["code"], pod.links()) == (11, {"lo"})
    assert "still pending" in error["msg"]
    node.add(pod)
    assert list(node.pending.iterdir()) == []
    node.delete(pod)


@pytest.mark.slow
def test_a_node_starts_without_its_directories_and_its_socket(tmp_path: Path) -> None:
    blockers = (tmp_path / "state", tmp_path / "cni.sock")
    for each in blockers:
        each.touch()
    with running(tmp_path, address="10.32.255.254/16") as node:
        until_sync(lambda: "cni.sock exists and is not a socket" in node.log())
        for each in blockers:
            each.unlink()
        pod = node.pod("late")
        assert node.add(pod)["ips"]
        node.delete(pod)
