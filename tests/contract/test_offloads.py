"""Tests of the status lines about frame coalescing and UDP GSO, including refusals."""

from __future__ import annotations

from weftnet.contract import offloads
from weftnet.contract.ipc import ForwarderReport, RouterReport

ALL = ("tcp4", "tcp6", "udp4", "udp6")


def forwarder(refused: str = "", degraded: str = "") -> ForwarderReport:
    return ForwarderReport(
        bytes(6), "x", "", 0, 0, 0, 0, 0, 0, 0, segments_refused=refused, degraded=degraded
    )


def summary(joins: tuple[str, ...], refused: tuple[str, ...], *peers: ForwarderReport) -> str:
    return offloads.summary(
        RouterReport(1, 0, "auto", "tap", 0, 0, 0, {}, peers, joins=joins, joins_refused=refused)
    )


def test_the_summary_names_the_coalesced_protocols() -> None:
    assert summary(ALL, ()) == "TCP joined, UDP joined"
    assert summary(ALL[:2], ()) == "TCP joined, UDP not joined"
    refused = "UDP not joined (the bridge port refuses that)"
    assert summary(ALL, ALL[2:]) == f"TCP joined, {refused}"
    assert summary(ALL, ("tcp6",)).startswith("TCP not joined for IPv6 (the bridge port")


def test_peers_that_take_segments() -> None:
    peers = (forwarder(), forwarder("Input/output error"), forwarder())
    assert summary(ALL, (), *peers).endswith(", UDP segments to 2 of 3 peers")


def test_a_refusal_is_reported_beside_other_degradations() -> None:
    assert offloads.degradation(forwarder()) == ""
    assert offloads.degradation(forwarder(degraded="so slow")) == "so slow"
    said = offloads.degradation(forwarder("Input/output error", "so slow"))
    assert said.startswith("so slow; the kernel refuses UDP segments (Input/output error)")


def test_refusals_in_a_report() -> None:
    assert list(offloads.refusals({"Joins": None})) == []
    report = {
        "Joins": {"Refused": ["udp4", "udp6"]},
        "Forwarders": [
            {"Name": "02:00:00:00:00:01", "NickName": "h1", "SegmentsRefused": None},
            {
                "Name": "02:00:00:00:00:02",
                "NickName": "h2",
                "SegmentsRefused": "Input/output error",
            },
        ],
    }
    port, peer = (detail for detail, _ in offloads.refusals(report))
    assert port.startswith("the bridge port takes no joined frames of UDP over IPv4, UDP over IPv6")
    assert "to 02:00:00:00:00:02(h2):" in peer
