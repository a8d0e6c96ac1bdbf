"""Tests of the checks for host settings that hinder pods, and of their messages."""

from __future__ import annotations

import json
import os
import random
import re
import socket
import struct
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from tests.cluster.server import ApiServer, listen
from tests.control.processes import weft
from tests.migration.shapes import leave
from tests.native.namespace import in_new_netns
from weftnet.base.address_plan import parse_plan
from weftnet.cni.install import CONFLIST
from weftnet.doctor.check import FAIL, OK
from weftnet.doctor.kubernetes import (
    examine_cluster,
    first_network,
    policy_controller,
    service_overlap,
)
from weftnet.host.files import HostFiles

RANGES = parse_plan("fd00:32::/56").ranges(IPv4Network("10.32.0.0/12"))


def test_the_first_network_by_name_counts(tmp_path: Path) -> None:
    files = HostFiles(str(tmp_path))
    directory = tmp_path / "etc" / "cni" / "net.d"
    directory.mkdir(parents=True)
    (directory / "05-other.conflist").touch()
    assert list(examine_cluster(files, RANGES, {})) == [], "no node of ours"
    (directory / CONFLIST).touch()
    (found,) = examine_cluster(files, RANGES, {})
    assert found.state == FAIL
    assert "05-other.conflist" in found.detail
    (directory / "05-other.conflist").rename(directory / "05-other.conflist.disabled")
    (directory / "20-other.conf").touch()
    (found,) = examine_cluster(files, RANGES, {})
    assert found.state == OK


OURS = {"name": "weave", "plugins": [{"type": "weave-net"}, {"type": "istio-cni"}]}
FIRST_FILES = [
    (OURS, ""),
    ({"type": "weave-net"}, ""),
    ({"type": "multus-shim", "clusterNetwork": f"/host/etc/cni/net.d/{CONFLIST}"}, ""),
    ({"type": "multus-shim", "clusterNetwork": "/host/etc/cni/net.d/02-mesh.conflist"}, ""),
    ({"type": "multus", "clusterNetwork": "an-attachment-definition"}, ""),
    ({"plugins": [{"type": "multus", "delegates": [OURS]}]}, ""),
    ({"type": "multus", "delegates": [{"type": "flannel"}]}, f"make {CONFLIST} the default"),
    ({"type": "multus-shim", "clusterNetwork": "/x/10-calico.conflist"}, f"make {CONFLIST} the"),
    ({"name": "weave-net", "plugins": [{"type": "bridge"}]}, "remove 00-first.conf"),
]


@pytest.mark.parametrize(("content", "remedy"), FIRST_FILES)
def test_a_first_file_may_pass_pods_on_to_us(tmp_path: Path, content: object, remedy: str) -> None:
    (tmp_path / "00-first.conf").write_text(json.dumps(content))
    (tmp_path / "02-mesh.conflist").write_text(json.dumps(OURS))
    found = first_network(tmp_path)
    assert (found is not None) == bool(remedy)
    assert found is None or found.remedy.startswith(remedy)


def test_any_bytes_in_the_first_file_give_a_verdict(tmp_path: Path) -> None:
    rng = random.Random(9)
    for _ in range(500):
        content = bytearray(json.dumps(rng.choice(FIRST_FILES)[0]).encode())
        content[rng.randrange(len(content))] = rng.randrange(256)
        (tmp_path / "00-first.conf").write_bytes(content)
        found = first_network(tmp_path)
        assert found is None or found.state == FAIL


@pytest.mark.parametrize(
    ("address", "is_wrong"),
    [
        *((each, True) for each in ("10.40.0.1", "fd00:32::a28:1", "[fd00:32::a28:1]")),
        *((each, False) for each in ("10.96.0.1", "api.example", "fd00::1")),
    ],
)
def test_services_in_the_range_of_pods(address: str, is_wrong: bool) -> None:
    found = service_overlap(RANGES, {"KUBERNETES_SERVICE_HOST": address})
    assert (found is not None) == is_wrong
    assert found is None or ("IPALLOC_RANGE6" in found.remedy) == (":" in address)


def read_packet_log(group: int) -> socket.socket:
    """Ask the kernel for what rules log into a group, as weave-npc does."""
    reader = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)  # NETLINK_NETFILTER
    reader.bind((0, 0))
    bind = struct.pack(">BBH", 0, 0, group) + struct.pack("=HHB3x", 5, 1, 1)
    reader.send(struct.pack("=IHHII", 16 + len(bind), 4 << 8 | 1, 5, 1, 0) + bind)
    assert reader.recv(1024)[16:20] == bytes(4), "the kernel refuses"
    return reader


@in_new_netns
def test_a_policy_controller_that_still_runs() -> None:
    assert policy_controller() is None
    with read_packet_log(5):
        assert policy_controller() is None, "somebody else's"
    with read_packet_log(86):
        found = policy_controller()
    assert found is not None
    assert "weave-npc" in found.detail
    assert "--cascade=orphan" in found.remedy


@pytest.mark.slow
def test_a_pod_that_does_not_start_reports_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ApiServer(tmp_path / "account", listen()) as server:
        for name, value in {**server.environ, "NODE_NAME": "n1"}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("IPALLOC_RANGE6", "no prefix")
        done = weft("kube-init", "--plugin-dir", str(tmp_path))
        (event,) = server.events
    assert done.returncode == 1
    assert done.stderr == f"weft: {event['message']}\n"
    assert event["involvedObject"]["name"] == "n1"


@pytest.mark.slow
def test_an_option_is_named_by_its_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a node of Weave Net whose range was not said to us."""
    leave(tmp_path / "host" / "var/lib/weave/weave-netdata.db")
    with ApiServer(tmp_path / "account", listen()) as server:
        for name, value in {**server.environ, "NODE_NAME": "n1"}.items():
            monkeypatch.setenv(name, value)
        done = weft(
            *("control", "--kubernetes", "--adopt", "--host-root", str(tmp_path / "host")),
            *("--control-socket", f"{tmp_path}/r.sock", "--db-prefix", f"{tmp_path}/w-"),
            *("--http-addr", "", "--ipalloc-range", "10.254.0.0/24"),
        )
        (event,) = server.events
    assert done.stderr.splitlines()[-1] == f"weft: {event['message']}"
    assert re.match("IPALLOC_RANGE: .* has the range 10.40.0.0/16; give that, .*", event["message"])
    assert event["message"].endswith("; it is set in the ConfigMap weave-net-settings")


@pytest.mark.slow
def test_without_an_api_server_an_init_error_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "KUBERNETES_SERVICE_HOST" not in os.environ
    monkeypatch.setenv("IPALLOC_RANGE6", "no prefix")
    done = weft("kube-init", "--plugin-dir", str(tmp_path))
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
