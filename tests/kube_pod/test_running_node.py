"""Tests of the comparison of a new pod's settings with those of the running router."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from weftnet.base.address_plan import parse_plan
from weftnet.kube_pod.running_node import Report

RANGE = "10.32.0.0/12"


@pytest.mark.parametrize(
    ("encrypted", "peers", "addresses", "change", "expected"),
    [
        (True, 1, 9, {}, ""),
        (False, 1, 9, {}, ""),
        (True, 0, 0, {"encrypts": False}, "the running router encrypts"),
        (False, 1, 9, {"port": 7000}, "WEAVE_PORT is 7000"),
        (False, 0, 9, {"port": 7000}, ""),
        (False, 1, 1, {"range_": "10.48.0.0/12"}, "IPALLOC_RANGE is 10.48.0.0/12"),
        (False, 0, 2, {"range_": "10.48.0.0/12"}, "IPALLOC_RANGE is 10.48.0.0/12"),
        pytest.param(False, 0, 1, {"range_": "10.48.0.0/12"}, "", id="alone, without pods"),
        pytest.param(False, 1, 0, {"range_": "10.48.0.0/12"}, "", id="held back"),
    ],
)
def test_settings_that_cannot_change_node_by_node(
    encrypted: bool, peers: int, addresses: int, change: dict[str, Any], expected: str
) -> None:
    connections = [{"State": "established"}] * peers or None
    shape = {
        "Version": "2.8.1",
        "Router": {"Encryption": encrypted, "Port": 6783, "Connections": connections},
        "IPAM": {"Range": RANGE, "ActiveIPs": addresses},
    }
    report = msgspec.json.decode(json.dumps(shape), type=Report)
    settings: dict[str, Any] = {"encrypts": True, "port": 6783, "range_": RANGE} | change
    assert report.conflict(**settings).partition(",")[0] == expected


@pytest.mark.parametrize(
    ("running", "prefix", "families", "expected"),
    [
        pytest.param("", "fd00:32::/56", "", "", id="added"),
        ("both", "FD00:32:0::/56", "", ""),
        ("both", "fd00:33::/56", "", "IPALLOC_RANGE6 is fd00:33::/56"),
        ("both", "", "", "IPALLOC_RANGE6 is empty"),
        ("both", "fd00:32::/56", "ipv4", ""),
        pytest.param("ipv4", "", "", "", id="removed when no pod gets it"),
        ("", "fd00:32::/56", "ipv6", "IP_FAMILIES leaves out ipv4"),
        ("ipv6", "fd00:32::/56", "ipv4", "IP_FAMILIES leaves out ipv6"),
    ],
)
def test_changes_of_the_prefix(running: str, prefix: str, families: str, expected: str) -> None:
    ipv6 = {"Prefix6": "fd00:32::/56", "IPFamilies": running} if running else {}
    shape = {
        "Version": "0.6.0",
        "Router": {"Encryption": False, "Port": 6783},
        "IPAM": {"Range": RANGE, "ActiveIPs": 2, **ipv6},
    }
    report = msgspec.json.decode(json.dumps(shape), type=Report)
    found = report.conflict(False, 6783, RANGE, parse_plan(prefix, families))
    assert found.partition(",")[0] == expected


@pytest.mark.parametrize(
    ("version", "is_refused"),
    [
        *((each, True) for each in ("0.1.0", "0.3.0.dev0", "0.5.0")),
        *((each, False) for each in ("0.6.0", "0.7.0.dev0", "0.10.0", "2.8.1", "git-34de0b10a69c")),
    ],
)
def test_the_releases_that_can_hand_over(version: str, is_refused: bool) -> None:
    shape = {"Version": version, "Router": {"Encryption": False, "Port": 6783}}
    report = msgspec.json.decode(json.dumps(shape), type=Report)
    assert ("update to 0.6.0 first" in report.conflict(False, 6783, RANGE)) == is_refused
