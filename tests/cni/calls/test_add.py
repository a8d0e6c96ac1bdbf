"""Tests of the CNI command ADD of the plugin weave-net.

Ref: docs/reference/cni.md#configuration, docs/protocol/cni.md#add.
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.cni.calls.runtime import Pod, RealCniService
from tests.cni.calls.shapes import check_result
from tests.waiting import until_sync
from weftnet.cni.result import SUPPORTED

pytestmark = pytest.mark.netns


def hairpin_of(node: RealCniService, pod: Pod, result: dict[str, Any]) -> bool:
    host_end = result["interfaces"][1]["name"]
    (shown,) = json.loads(node.host.run("ip", "-j", "-d", "link", "show", host_end))
    return bool(shown["linkinfo"]["info_slave_data"]["hairpin"])


def bridge_address(node: RealCniService, bridge: str = "weave") -> str:
    (shown,) = json.loads(node.host.run("ip", "-j", "-4", "addr", "show", "dev", bridge))
    return str(shown["addr_info"][0]["local"])


# --- the result -----------------------------------------------------------------------------------


@pytest.mark.parametrize("version", SUPPORTED)
def test_result_format_of_every_version(node: RealCniService, pod: Pod, version: str) -> None:
    config = node.config(cniVersion=version)
    result = node.add(pod, config)
    check_result(result, version)
    given = result["ip4"]["ip"] if "ip4" in result else result["ips"][0]["address"]
    assert pod.addresses() == [given]
    node.delete(pod, config)


def test_missing_version_means_the_oldest(node: RealCniService, pod: Pod) -> None:
    check_result(node.add(pod, node.config(cniVersion=None)), "0.1.0")
    node.delete(pod, node.config(cniVersion=None))


def test_interfaces_are_bridge_host_end_and_container_end(node: RealCniService, pod: Pod) -> None:
    result = node.add(pod, node.config(cniVersion="1.1.0"))
    bridge, host_end, inner = result["interfaces"]
    (shown,) = json.loads(node.host.run("ip", "-j", "link", "show", "weave"))
    assert bridge == {"name": "weave", "mac": shown["address"]}
    (shown,) = json.loads(node.host.run("ip", "-j", "link", "show", host_end["name"]))
    assert host_end["mac"] == shown["address"]
    assert shown["master"] == "weave"
    (shown,) = json.loads(pod.run("ip", "-j", "link", "show", "eth0"))
    assert inner == {
        "name": "eth0",
        "mac": shown["address"],
        "mtu": shown["mtu"],
        "sandbox": pod.netns,
    }
    assert [ip["interface"] for ip in result["ips"]] == [2]
    node.delete(pod)


def test_dns_is_passed_on(node: RealCniService, pod: Pod) -> None:
    dns = {"nameservers": ["10.32.0.10"], "search": ["weave.local"], "options": ["ndots:2"]}
    assert node.add(pod, node.config(dns=dns))["dns"] == dns
    node.delete(pod)


# --- keys -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("given", "found"), [(True, True), (False, False), (None, True)])
def test_hairpin(node: RealCniService, pod: Pod, given: bool | None, found: bool) -> None:
    result = node.add(pod, node.config(hairpinMode=given))
    assert hairpin_of(node, pod, result) is found
    node.delete(pod)


def test_mtu(node: RealCniService, pod: Pod) -> None:
    node.add(pod, node.config(mtu=1300))
    (shown,) = json.loads(pod.run("ip", "-j", "link", "show", "eth0"))
    assert shown["mtu"] == 1300
    node.delete(pod)


@pytest.mark.parametrize("mtu", [0, 1500])
def test_mtu_is_the_bridges_by_default_and_at_most(
    node: RealCniService, pod: Pod, mtu: int
) -> None:
    node.add(pod, node.config(mtu=mtu))
    (shown,) = json.loads(pod.run("ip", "-j", "link", "show", "eth0"))
    assert shown["mtu"] == 1376
    node.delete(pod)


def test_an_mtu_too_small_for_ip_is_refused(node: RealCniService, pod: Pod) -> None:
    assert node.call("ADD", node.config(mtu=67), pod).code == 7
    assert pod.links() == {"lo"}


def test_gateway_functionality_is_refused_by_key_and_value(node: RealCniService, pod: Pod) -> None:
    error = node.call("ADD", node.config(isGateway=True), pod).error
    assert error["code"] == 2
    assert "isGateway: true" in error["msg"]


def test_masquerading_is_refused_by_key_and_value(node: RealCniService, pod: Pod) -> None:
    error = node.call("ADD", node.config(ipMasq=True), pod).error
    assert error["code"] == 2
    assert "ipMasq: true" in error["msg"]


def test_bandwidth_is_left_to_its_plugin(node: RealCniService, pod: Pod) -> None:
    config = node.config(runtimeConfig={"bandwidth": {"ingressRate": 1000}})
    assert node.call("ADD", config, pod).code == 2


def test_mac_of_podman(node: RealCniService, pod: Pod) -> None:
    args = "IgnoreUnknown=1;K8S_POD_NAME=web;MAC=02:00:00:00:07:07"
    result = node.add(pod, CNI_ARGS=args)
    assert result["interfaces"][2]["mac"] == "02:00:00:00:07:07"
    assert "02:00:00:00:07:07" in pod.run("ip", "link", "show", "eth0")
    node.delete(pod)


def test_mac_of_the_runtime(node: RealCniService, pod: Pod) -> None:
    config = node.config(runtimeConfig={"mac": "0A:58:0a:20:00:09"})
    result = node.add(pod, config)
    assert result["interfaces"][2]["mac"] == "0a:58:0a:20:00:09"
    node.delete(pod)


def test_multicast_route_only_when_asked_for(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    assert "224.0.0.0/4" not in pod.routes()
    node.delete(pod)
    node.add(pod, node.config(multicastRoute=True))
    assert "224.0.0.0/4" in pod.routes()
    node.delete(pod)


def test_unknown_keys_are_ignored(node: RealCniService, pod: Pod) -> None:
    config = node.config(isGW=True, weaveMTU=1, ipam={"ips": ["10.32.0.222/16"]})
    node.add(pod, config)
    assert pod.addresses() != ["10.32.0.222/16"]
    node.delete(pod, config)


@pytest.mark.parametrize("ask", ["runtime", "args", "variable"])
def test_static_address(node: RealCniService, pod: Pod, ask: str) -> None:
    address = "10.32.200.7"
    variables = {"CNI_ARGS": f"IgnoreUnknown=1;IP={address}"} if ask == "variable" else {}
    keys: dict[str, Any] = {}
    if ask == "runtime":
        keys = {"runtimeConfig": {"ips": [f"{address}/16"]}}
    elif ask == "args":
        keys = {"args": {"cni": {"ips": [address]}}}
    result = node.add(pod, node.config(**keys), **variables)
    assert result["ips"][0]["address"] == f"{address}/16"
    assert node.allocations()[pod.container] == [f"{address}/16"]
    node.delete(pod)


def test_static_address_in_use(node: RealCniService, pod: Pod) -> None:
    other = node.pod("static-other")
    config = node.config(runtimeConfig={"ips": ["10.32.200.8/16"]})
    node.add(other, config)
    assert node.call("ADD", config, pod).code == 104
    assert pod.links() == {"lo"}
    node.delete(other)


def test_pod_is_recorded(node: RealCniService, pod: Pod) -> None:
    args = "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web-0;K8S_POD_UID=u1"
    result = node.add(pod, CNI_ARGS=args)
    (record,) = node.attachments()
    assert record["label"] == "default/web-0"
    memo = json.loads(record["memo"])
    assert memo["pod"]["K8S_POD_NAME"] == "web-0"
    host_end = result["interfaces"][1]["name"]
    assert "default/web-0" in node.host.run("ip", "link", "show", host_end)
    node.delete(pod)


# --- IPAM keys, gateway and routes ----------------------------------------------------------------


@pytest.mark.parametrize("ipam", [None, {}, {"type": ""}, {"type": "weave-ipam"}])
def test_weave_ipam_is_the_default(
    node: RealCniService, pod: Pod, ipam: dict[str, Any] | None
) -> None:
    node.add(pod, node.config(ipam=ipam))
    assert node.allocations()[pod.container] == pod.addresses()
    node.delete(pod, node.config(ipam=ipam))


def test_first_container_gives_the_bridge_an_address(node: RealCniService, pod: Pod) -> None:
    node.add(pod)
    assert bridge_address(node) != pod.addresses()[0].partition("/")[0]
    assert node.allocations()["weave:expose"] == [f"{bridge_address(node)}/16"]
    assert pod.routes()["default"] == bridge_address(node)
    pod.run("ping", "-n", "-c1", "-W2", bridge_address(node))
    node.delete(pod)


def test_two_containers_reach_each_other(node: RealCniService, pod: Pod) -> None:
    other = node.pod("neighbour")
    node.add(pod)
    there = node.add(other)["ips"][0]["address"].partition("/")[0]
    pod.run("ping", "-n", "-c1", "-W2", there)
    node.delete(pod)
    node.delete(other)


def test_empty_routes_are_none(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"type": "weave-ipam", "routes": []})
    result = node.add(pod, config)
    assert "routes" not in result
    assert pod.routes() == {"10.32.0.0/16": ""}
    node.delete(pod, config)


def test_listed_routes_replace_the_default(node: RealCniService, pod: Pod) -> None:
    routes = [{"dst": "10.96.0.0/12"}, {"dst": "192.0.2.0/24", "gw": "10.32.0.77"}]
    config = node.config(ipam={"gateway": "10.32.0.99", "routes": routes})
    result = node.add(pod, config)
    assert result["ips"][0]["gateway"] == "10.32.0.99"
    assert pod.routes() == {
        "10.32.0.0/16": "",
        "10.96.0.0/12": "10.32.0.99",
        "192.0.2.0/24": "10.32.0.77",
    }
    node.delete(pod, config)


def test_a_route_that_is_there_already_is_ignored(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"gateway": "10.32.0.99", "routes": [{"dst": "10.32.0.0/16"}]})
    node.add(pod, config)
    assert pod.routes() == {"10.32.0.0/16": ""}
    node.delete(pod, config)


def test_given_gateway_is_the_default(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"gateway": "10.32.0.99"})
    node.add(pod, config)
    assert pod.routes()["default"] == "10.32.0.99"
    node.delete(pod, config)


def test_gateway_off_link_gets_a_route_first(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"type": "weave-ipam", "subnet": "10.32.7.0/24"})
    other = node.pod("whole-range")
    node.add(other)  # so that the bridge has its address
    result = node.add(pod, config)
    gateway = bridge_address(node)
    assert result["ips"][0]["address"].endswith("/24")
    assert pod.routes() == {"10.32.7.0/24": "", gateway: "", "default": gateway}
    node.delete(pod, config)
    node.delete(other)


@pytest.mark.parametrize(
    "ipam",
    [
        {"subnet": "10.32.7.1/24"},
        {"subnet": "nonsense"},
        {"subnet": "192.168.0.0/24"},
        {"gateway": "x"},
        {"routes": [{"dst": "x"}]},
        {"routes": {}},
    ],
)
def test_bad_record_keys(node: RealCniService, pod: Pod, ipam: dict[str, Any]) -> None:
    assert node.call("ADD", node.config(ipam=ipam), pod).code == 7
    assert pod.links() == {"lo"}


# --- twice, and several ---------------------------------------------------------------------------


def test_repeated_add_returns_the_same_result(node: RealCniService, pod: Pod) -> None:
    first = node.add(pod)
    assert node.add(pod) == first
    assert len(node.host_links()) == 1
    node.delete(pod)


def test_an_unmanaged_interface_is_a_conflict(node: RealCniService, pod: Pod) -> None:
    pod.run("ip", "link", "add", "eth0", "type", "bridge")
    assert node.call("ADD", None, pod).code == 101
    assert pod.links() == {"lo", "eth0"}
    assert pod.container not in node.allocations()


def test_second_network_second_interface(node: RealCniService, pod: Pod) -> None:
    node.bridge("second", "10.40.0.1/16")
    other = node.config(name="other", bridge="second", ipam={"subnet": "10.32.64.0/24"})
    try:
        first = node.add(pod)
        second = node.add(pod, other, ifname="net1")
        assert pod.links() == {"lo", "eth0", "net1"}
        assert first["interfaces"][1] != second["interfaces"][1]
        assert set(node.allocations()) >= {pod.container, f"{pod.container}:net1"}
        node.delete(pod, other, ifname="net1")
        assert pod.links() == {"lo", "eth0"}
        node.delete(pod)
    finally:
        node.host.run("ip", "link", "del", "second")


def test_second_network_of_the_same_subnet_has_another_address(
    node: RealCniService, pod: Pod
) -> None:
    other = node.config(name="other", ipam={"routes": []})
    first = node.add(pod)["ips"][0]["address"]
    second = node.add(pod, other, ifname="net1")["ips"][0]["address"]
    assert first != second
    node.delete(pod)
    assert node.allocations()[f"{pod.container}:net1"] == [second]
    node.delete(pod, other, ifname="net1")


def test_an_address_is_not_reused_until_del(node: RealCniService, pod: Pod) -> None:
    first = node.add(pod)["ips"][0]["address"]
    others = [node.pod(f"reuse{number}") for number in range(3)]
    assert first not in [node.add(one)["ips"][0]["address"] for one in others]
    for one in (pod, *others):
        node.delete(one)


def test_previous_result_is_kept_and_ours_added(node: RealCniService, pod: Pod) -> None:
    before = {
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "lo", "sandbox": pod.netns}],
        "ips": [{"address": "127.0.0.1/8", "interface": 0}],
        "dns": {"domain": "a.example"},
    }
    result = node.add(pod, node.config(prevResult=before))
    assert [link["name"] for link in result["interfaces"]][0::3] == ["lo", "eth0"]
    assert [ip["interface"] for ip in result["ips"]] == [0, 3]
    assert result["dns"] == {"domain": "a.example"}
    node.delete(pod)


def test_subnets_that_overlap_are_warned_of(node: RealCniService, pod: Pod) -> None:
    node.bridge("storage")
    inside = node.config(
        name="in", bridge="storage", ipam={"subnet": "10.32.99.0/24", "routes": []}
    )
    apart = {"type": "host-local", "dataDir": str(node.directory / "local"), "routes": []}
    apart |= {"subnet": "192.168.7.0/24"}
    try:
        assert "overlap" not in node.call("ADD", None, pod).stderr
        second = node.call("ADD", node.config(name="apart", ipam=apart), pod, ifname="net1")
        assert "overlap" not in second.stderr
        third = node.call("ADD", inside, pod, ifname="net2")
        assert third.status == 0
        assert "subnet 10.32.99.0/24 of net2 overlaps with 10.32.0.0/16 of eth0: " in third.stderr
        assert "net1" not in third.stderr
        node.delete(pod, inside, ifname="net2")
        node.delete(pod, node.config(name="apart", ipam=apart), ifname="net1")
        node.delete(pod)
    finally:
        node.host.run("ip", "link", "del", "storage")


# --- failures -------------------------------------------------------------------------------------


def test_netns_that_is_gone(node: RealCniService, pod: Pod) -> None:
    assert node.call("ADD", None, pod, CNI_NETNS="/var/run/netns/nowhere").code == 3
    assert node.allocations().get(pod.container) is None


def test_path_that_is_not_a_netns(node: RealCniService, pod: Pod, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for path in (str(tmp_path / "file"), "/dev/null", f"/proc/{os.getpid()}/ns/mnt"):
        assert node.call("ADD", None, pod, CNI_NETNS=path).code == 8


def test_the_hosts_own_netns(node: RealCniService, pod: Pod) -> None:
    assert node.call("ADD", None, pod, CNI_NETNS=node.host.netns).code == 8
    assert node.host_links() == []


def test_bridge_is_missing(node: RealCniService, pod: Pod) -> None:
    config = node.config(bridge="nobridge", ipam={"routes": []})
    error = node.call("ADD", config, pod).error
    assert error["code"] == 102
    assert "ip link add nobridge type bridge" in error["details"]  # the node makes only its own


def test_bridge_of_a_node_that_is_starting(node: RealCniService, pod: Pod) -> None:
    config = node.config(bridge="late", ipam={"routes": []})
    (node.directory / "not-ready").write_text("the router is not ready")
    maker = threading.Timer(0.3, node.bridge, ["late"])
    maker.start()
    try:
        node.add(pod, config)
        node.delete(pod, config)
        assert node.call("ADD", node.config(bridge="never", timeout=0.2), pod).code == 102
    finally:
        maker.join()
        (node.directory / "not-ready").unlink()
        node.host.run("ip", "link", "del", "late")


def test_dhcp_needs_the_interface_first(node: RealCniService, pod: Pod) -> None:
    error = node.call("ADD", node.config(ipam={"type": "dhcp"}), pod).error
    assert (error["code"], error["msg"]) == (2, 'unsupported field ipam.type: "dhcp"')


def test_pool_exhausted(node: RealCniService, pod: Pod) -> None:
    config = node.config(ipam={"subnet": "10.32.80.0/30", "routes": []})
    fillers = [node.pod(f"filler{number}") for number in range(2)]
    for one in fillers:
        node.add(one, config)
    assert node.call("ADD", config, pod).code == 103
    for one in fillers:
        node.delete(one, config)


@pytest.mark.parametrize("obstacle", ["wait", "hang"])
def test_a_timeout_names_its_cause(node: RealCniService, pod: Pod, obstacle: str) -> None:
    """For an address, or for a disk that hangs, which nothing interrupts."""
    (node.directory / obstacle).touch()
    (node.directory / "not-ready").write_text("as the node says")
    try:
        error = node.call("ADD", node.config(timeout=0.3), pod).error
    finally:
        (node.directory / obstacle).unlink()
        (node.directory / "not-ready").unlink()
    assert error["code"] == 11
    assert error["msg"] == "ADD was not done within 0.3 s"
    assert error["details"] == "as the node says"
    node.delete(pod)
    assert "eth0" not in pod.links()


def test_waiting_for_an_address_blocks_no_other_call(node: RealCniService, pod: Pod) -> None:
    others = [node.pod(f"waiter{number}") for number in range(12)]
    node.add(pod)
    (node.directory / "wait").touch()
    environment = {**os.environ, "CNI_COMMAND": "ADD", "CNI_IFNAME": "eth0", "CNI_PATH": "/"}
    waiting = []
    try:
        for one in others:
            process = subprocess.Popen(
                [str(node.executable("weave-net"))],
                env=environment | {"CNI_CONTAINERID": one.container, "CNI_NETNS": one.netns},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
            )
            assert process.stdin is not None
            process.stdin.write(json.dumps(node.config()).encode())
            process.stdin.close()
            waiting.append(process)
        node.delete(pod)
        assert pod.container not in node.allocations()
        for process in waiting:  # the runtime gives up: the requests are withdrawn
            process.kill()
            process.wait()
    finally:
        (node.directory / "wait").unlink()
    for one in others:
        node.delete(one)


@pytest.mark.parametrize(
    ("version", "plugin"), [("0.3.2", "weave-net"), ("2.0.0", "weave-ipam"), ("1", "weave-net")]
)
def test_unsupported_version(node: RealCniService, pod: Pod, version: str, plugin: str) -> None:
    assert node.call("ADD", node.config(cniVersion=version), pod, plugin=plugin).code == 1


@pytest.mark.parametrize("stdin", [b"", b"{", b"[]", b"null", b"\xff", b"[" * 100_000])
def test_configuration_that_is_not_json(node: RealCniService, pod: Pod, stdin: bytes) -> None:
    # nothing of it can say where the service listens; CHECK does not wait for one
    result = node.call("CHECK", stdin, pod)
    assert result.code in (6, 11)


@pytest.mark.parametrize("stdin", [b'"name":"x"', b'"name": {}', b'"mtu": "x", "name": "a"', b'"x'])
def test_invalid_configuration(node: RealCniService, pod: Pod, stdin: bytes) -> None:
    sock = json.dumps(str(node.directory / "cni.sock")).encode()
    given = b'{"cniVersion":"1.0.0","routerSocket":' + sock + b"," + stdin + b',"bridge": 5}'
    assert node.call("ADD", given, pod).code in (6, 7)


@pytest.mark.parametrize("name", [None, "", "-x", "a/b", "a b", "ä"])
def test_network_name(node: RealCniService, pod: Pod, name: str | None) -> None:
    assert node.call("ADD", node.config(name=name), pod).code == 7


@pytest.mark.parametrize("missing", ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_COMMAND"])
def test_missing_environment(node: RealCniService, pod: Pod, missing: str) -> None:
    without: dict[str, Any] = {missing: None}
    error = node.call("ADD", None, pod, **without).error
    assert error["code"] == 4
    assert missing in error["msg"]


@pytest.mark.parametrize("ifname", [".", "..", "a/b", "a b", "a:b", "sixteen-letters!"])
def test_interface_name(node: RealCniService, pod: Pod, ifname: str) -> None:
    assert node.call("ADD", None, pod, ifname=ifname).code == 4


@pytest.mark.parametrize("container", ["-a", "a/b", "a b", "ü", "x" * 201])
def test_container_id(node: RealCniService, pod: Pod, container: str) -> None:
    assert node.call("ADD", None, pod, CNI_CONTAINERID=container).code == 4


def test_errors_have_the_version_of_the_configuration(node: RealCniService, pod: Pod) -> None:
    error = node.call("ADD", node.config(cniVersion="0.4.0", mtu=67), pod).error
    assert error["cniVersion"] == "0.4.0"


def test_del_cleans_up_after_a_killed_add(node: RealCniService, pod: Pod) -> None:
    environment = {**os.environ, "CNI_COMMAND": "ADD", "CNI_IFNAME": "eth0", "CNI_PATH": "/"}
    environment |= {"CNI_CONTAINERID": pod.container, "CNI_NETNS": pod.netns}
    for delay_ms in range(0, 14, 2):
        process = subprocess.Popen(
            ["timeout", "-s", "KILL", f"{0.001 + delay_ms / 1000}", node.executable("weave-net")],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        )
        process.communicate(json.dumps(node.config()).encode())
        node.delete(pod)
        until_sync(lambda: not node.host_links(), "everything gone")
        node.audit()


@pytest.mark.slow
def test_no_descriptor_stays_open(node: RealCniService, pod: Pod) -> None:
    assert node.process is not None
    directory = Path(f"/proc/{node.process.pid}/fd")

    def cycle() -> None:
        node.add(pod)
        node.call("ADD", node.config(bridge="gone", name="other"), pod, ifname="net1")
        node.delete(pod)

    cycle()
    before = len(list(directory.iterdir()))
    for _ in range(10):
        cycle()
    until_sync(lambda: len(list(directory.iterdir())) <= before + 2, "descriptors closed")
