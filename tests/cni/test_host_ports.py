"""Tests that read the capability ``portMappings``."""

from __future__ import annotations

from typing import Any

import pytest

from weftnet.base.errors import CniError
from weftnet.cni.cni_record import CniRecord, PortMapping
from weftnet.cni.host_ports import with_ports


def read(*mappings: Any) -> CniRecord:
    return with_ports(CniRecord(), {"portMappings": list(mappings)})


def test_an_address_selects_its_family() -> None:
    found = read(*({"hostPort": 1, "containerPort": 2, "hostIP": ip} for ip in ("0.0.0.0", "::")))
    assert found.ports == (PortMapping(1, 2, "tcp", "0.0.0.0"),)
    assert found.ports6 == (PortMapping(1, 2, "tcp", "::"),)


def test_consecutive_ports_become_a_range() -> None:
    listed = [
        {"hostPort": port, "containerPort": port + 1, "protocol": protocol}
        for port in range(10_000, 15_000)
        for protocol in ("UDP", "tcp")
    ]
    found = read(*listed, {"hostPort": 15_000, "containerPort": 80})
    assert found.ports == found.ports6
    assert found.ports == (
        PortMapping(10_000, 10_001, "tcp", range=5000),
        PortMapping(15_000, 80),
        PortMapping(10_000, 10_001, "udp", range=5000),
    )


@pytest.mark.parametrize(
    "fault",
    [{"hostPort": None}, {"containerPort": 1 << 16}, {"protocol": "icmp"}, {"hostIP": "node"}],
)
def test_an_invalid_mapping_is_refused(fault: dict[str, Any]) -> None:
    with pytest.raises(CniError, match=r"runtimeConfig\.portMappings"):
        read({"hostPort": 1, "containerPort": 2} | fault)
