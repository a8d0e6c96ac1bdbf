"""Tests of the netavark plugin's messages and its stub, without podman.

Ref: docs/protocol/cni.md#netavark.
"""

from __future__ import annotations

import copy
import json
import os
import random
import subprocess
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

import pytest

from weftnet.base.address_plan import IPV4_ONLY, parse_plan
from weftnet.base.errors import CniError
from weftnet.cni import install
from weftnet.cni.netavark.messages import as_named, create, parse_network, parse_setup
from weftnet.cni.pending_releases import file_name
from weftnet.cni.request import decode_request
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam.mapping import AddressMapping

RANGE = IPv4Network("10.32.0.0/12")
SINGLE = AddressMapping(IPV4_ONLY, RANGE, RANGE)
DUAL = AddressMapping(parse_plan("fd00:32::/56"), RANGE, RANGE)
MAPPED = {"subnet": "fd00:32::a28:0/112"}
SUBNET = {"subnet": "10.40.0.0/16"}
NETWORK: dict[str, Any] = {
    "name": "app",
    "id": "ab" * 32,
    "driver": "weave",
    "subnets": [
        SUBNET
        | {
            "gateway": "10.40.0.1",
            "lease_range": {"start_ip": "10.40.1.1", "end_ip": "10.40.1.255"},
        }
    ],
    "routes": [{"destination": "192.0.2.0/24", "gateway": "10.40.0.9"}],
    "dns_enabled": True,
    "labels": {"name": "other"},
    "options": {"mtu": "1300", "no_default_route": "false", "timeout": "1"},
    "ipam_options": {"driver": "weave", "gateway": "10.40.0.1"},
}
PORT = {"container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 2}
SETUP: dict[str, Any] = {
    "container_id": "cd" * 32,
    "container_name": "web",
    "port_mappings": [PORT],
    "network": NETWORK,
    "network_options": {
        "aliases": ["shop"],
        "interface_name": "eth1",
        "static_ips": ["10.40.0.5"],
        "static_mac": "02:00:00:00:00:05",
    },
}


def created(network: dict[str, Any], mapping: AddressMapping = SINGLE) -> dict[str, Any]:
    return create(network, mapping, "weave", "/pending")


def test_a_gateway_that_podman_fills_in_does_not_count() -> None:
    stored = created(NETWORK | {"subnets": [SUBNET], "ipam_options": {}})
    assert stored["ipam_options"] == {"driver": "weave"}
    stored["subnets"] = [SUBNET | {"gateway": "10.40.0.1"}]
    assert parse_setup(SETUP | {"network": stored}, SINGLE).network.gateway is None


def test_a_new_network_is_stored_with_the_settings_of_all_hosts() -> None:
    bare = created(NETWORK | {"subnets": None, "ipv6_enabled": True}, DUAL)
    assert not parse_network(bare, DUAL).isolated  # as an earlier release has stored it
    named = NamedNetwork("app", IPv4Network("10.40.0.0/16"), IPv4Address("10.40.0.7"))
    stored = as_named(bare, named, DUAL, named.gateway)
    assert stored["subnets"] == [
        SUBNET | {"gateway": "10.40.0.7"},
        MAPPED | {"gateway": "fd00:32::a28:7"},
    ]
    network = parse_network(stored, DUAL)
    assert (network.isolated, network.automatic, network.gateway) == (True, True, named.gateway)


def test_the_default_subnet_is_shown_but_not_fixed() -> None:
    bare = created(NETWORK | {"subnets": None}, DUAL)
    stored = as_named(bare, NamedNetwork("weave", DUAL.default_subnet, isolated=False), DUAL, None)
    assert stored["subnets"] == [{"subnet": "10.32.0.0/12", "gateway": "10.32.0.0"}]
    assert parse_network(stored, DUAL) == parse_network(bare, DUAL)


def test_setup() -> None:
    setup = parse_setup(SETUP | {"port_mappings": [PORT, PORT | {"host_ip": "::1"}]}, SINGLE)
    assert setup.network.pool == IPv4Network("10.40.1.0/24")
    assert [one.protocol for one in setup.ports] == ["tcp", "udp"]
    assert setup.warnings == (
        "port 8080 is not published on ::1: this node gives containers no IPv6",
    )


@pytest.mark.parametrize(
    "subnets",
    [
        [SUBNET | {"gateway": "10.40.0.1"}, MAPPED],
        [MAPPED | {"gateway": "fd00:32::a28:1"}],
        [{"subnet": "fd00:32::/64", "gateway": "fd00:32::a28:1"}, SUBNET],
    ],
)
def test_subnets_of_either_family_name_one_of_the_ring(subnets: list[dict[str, str]]) -> None:
    stored = created(NETWORK | {"subnets": subnets, "ipv6_enabled": True}, DUAL)
    options = SETUP["network_options"] | {"static_ips": ["fd00:32::a28:5", "10.40.0.5"]}
    setup = parse_setup(SETUP | {"network": stored, "network_options": options}, DUAL)
    assert setup.network.subnet == IPv4Network("10.40.0.0/16")
    assert setup.network.gateway == IPv4Address("10.40.0.1")
    assert setup.addresses == (IPv4Address("10.40.0.5"),)


def test_ports_are_published_in_the_family_of_the_hosts_address() -> None:
    hosts = ("", "192.0.2.1", "2001:db8::1", "::")
    ports = [PORT | {"protocol": "tcp", "host_ip": one} for one in hosts]
    setup = parse_setup(SETUP | {"port_mappings": ports}, DUAL)
    assert [one.host_ip for one in setup.ports] == ["", "192.0.2.1"]
    assert [one.host_ip for one in setup.ports6] == ["", "2001:db8::1", ""]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"subnets": [{"subnet": "fd00:32:0:1::/64"}]},
            "outside the allocation range fd00:32::a20",
        ),
        ({"subnets": [{"subnet": "11.0.0.0/24"}]}, "or a private subnet"),
        ({"subnets": [SUBNET, {"subnet": "fd00:32::a29:0/112"}]}, "give fd00:32::a28:0/112"),
        ({"subnets": [MAPPED | {"gateway": "fd00:99::1"}]}, "--gateway"),
        ({"options": {"mtu": "1279"}}, "too small for IPv6"),
        ({"routes": [{"destination": "::/0", "gateway": "10.40.0.9"}]}, "different families"),
    ],
)
def test_refused_networks_with_ipv6(change: dict[str, Any], message: str) -> None:
    with pytest.raises(CniError, match=message):
        created(NETWORK | change, DUAL)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"subnets": [{"subnet": "fd00::/64"}]}, "no IPv6"),
        ({"subnets": [SUBNET, {"subnet": "10.41.0.0/16"}]}, "one subnet"),
        ({"subnets": [{"subnet": "10.40.0.0/31"}]}, "no usable addresses"),
        ({"subnets": [SUBNET | {"gateway": "10.41.0.1"}]}, "--gateway"),
        ({"subnets": [SUBNET | {"lease_range": {"start_ip": "10.40.0.50"}}]}, "--ip-range"),
        (
            {"routes": [{"destination": "0.0.0.0/0", "gateway": "10.40.0.9", "metric": 5}]},
            "--route",
        ),
        ({"options": {"vlan": "5"}}, "unknown option 'vlan'"),
        ({"options": {"isolate": "maybe"}}, "--opt isolate"),
        ({"options": {"metric": "50"}}, "--opt metric.*no_default_route"),
        ({"options": {"mtu": "big"}}, "--opt mtu"),
        ({"options": {"mtu": "5"}}, "--opt mtu"),
        ({"ipam_options": {"driver": "host-local"}}, "--ipam-driver"),
        ({"network_dns_servers": ["resolver"]}, "--dns"),
    ],
)
def test_refused_networks(change: dict[str, Any], message: str) -> None:
    with pytest.raises(CniError, match=message):
        created(NETWORK | change)


@pytest.mark.slow
def test_any_input_is_parsed_or_refused() -> None:
    chance = random.Random(5)
    values = [None, True, -1, 0, 65535, 2**70, 1.5, "", "x", "²", "::", "0.0.0.0/0", [], {}, [{}]]
    values += ["255.255.255.255", "10.40.255.255", "10.40.0.0/32", "9" * 5000]
    values += ["::/0", "fd00:32::a28:0/112", "fd00:32::/64", "fd00:32::a28:7", "fd00:32::1%lo"]
    for _ in range(3000):
        setup = copy.deepcopy(SETUP)
        place: Any = setup
        while True:
            key = chance.choice(list(place if isinstance(place, dict) else range(len(place))))
            if not isinstance(place[key], dict | list) or chance.random() < 0.15:
                break
            place = place[key]
        place[key] = chance.choice(values)
        mapping = chance.choice((SINGLE, DUAL))
        with suppress(CniError):
            parse_setup(setup, mapping)
        with suppress(CniError):
            created(setup["network"], mapping)


# --- the stub -------------------------------------------------------------------------------------


def call(directory: Path, *arguments: str, **environment: str) -> tuple[int, Any]:
    """Call the plugin on a host without a node; return its exit status and output."""
    install.install_podman_plugin(directory / "netavark", install.Installed())
    places = {"routerSocket": f"{directory}/cni.sock", "pendingDir": f"{directory}/pending"}
    network = NETWORK | {"options": NETWORK["options"] | places}
    done = subprocess.run(
        [directory / "netavark" / "weave", *arguments],
        input=json.dumps(network if "create" in arguments else SETUP | {"network": network}),
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, json.loads(done.stdout or "null")


def test_info_and_usage(tmp_path: Path) -> None:
    assert call(tmp_path, "info") == (0, {"version": "1", "api_version": "1.0.0"})
    status, output = call(tmp_path, "setup")
    assert status == 1
    assert "setup NETNS" in output["error"]


@pytest.mark.parametrize("arguments", [("create",), ("setup", "/none")])
def test_rootless(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    status, output = call(tmp_path, *arguments, _CONTAINERS_ROOTLESS_UID="1000")
    assert status == 1
    assert list(output) == ["error"]
    assert "sudo podman" in output["error"]


@pytest.mark.root
def test_teardown_without_the_node_is_a_pending_del(tmp_path: Path) -> None:
    assert call(tmp_path, "teardown", "/none") == (0, None)
    (stored,) = (tmp_path / "pending").iterdir()
    request = decode_request(stored.read_bytes())
    assert stored.name == file_name(request)
    assert stored.name.startswith(f"{SETUP['container_id']}@eth1.")
    assert (request.personality, request.variables["CNI_COMMAND"]) == ("weave-net", "DEL")
    assert json.loads(request.config)["name"] == "app"


def test_only_our_own_copy_is_removed(tmp_path: Path) -> None:
    directory, into = tmp_path / "netavark", install.Installed()
    plugin = directory / "weave"
    install.install_podman_plugin(directory, into)
    assert os.access(plugin, os.X_OK)
    assert not install.is_podman_plugin_packaged([directory])
    install.uninstall_podman_plugin(directory, into)
    plugin.symlink_to(install.STUB)
    assert install.is_podman_plugin_packaged([directory])
    install.uninstall_podman_plugin(directory, into)
    plugin.unlink()
    plugin.write_text("of another program")
    install.uninstall_podman_plugin(directory, into)
    assert plugin.exists()


@pytest.mark.parametrize(("value", "expected"), [("true", True), ("false", False)])
def test_the_label_of_replicas_survives_netavark(value: str, expected: bool) -> None:
    stored = created(NETWORK | {"labels": {"weftnet.replica": value}}) | {"labels": None}
    assert parse_setup(SETUP | {"network": stored}, SINGLE).network.replicas == expected


def test_custom_subnets_and_the_name_of_a_bridge_pass() -> None:
    subnets = [{"subnet": "172.22.1.0/24"}, {"subnet": "fd4d::/64", "gateway": "fd4d::1"}]
    given = {"network_interface": "br0", "options": {"com.docker.network.bridge.name": "br0"}}
    stored = created(NETWORK | given | {"subnets": subnets}, DUAL)
    options = SETUP["network_options"] | {"static_ips": ["172.22.1.9", "fd4d::53"]}
    setup = parse_setup(SETUP | {"network": stored, "network_options": options}, DUAL)
    assert (stored["network_interface"], str(setup.network.subnet6)) == ("weave", "fd4d::/64")
    assert [*map(str, (*setup.addresses, *setup.addresses6))] == options["static_ips"]
