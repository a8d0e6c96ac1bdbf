"""Builds the texts of status and report about the offloads that the kernel accepts or refuses.

The router uses two offloads, which save most of its work. It coalesces the frames that it writes to
the bridge (status calls these frames "joined"), and it sends datagrams by UDP GSO. If the kernel
refuses an offload, the router sends the packets one by one. Nothing is lost in that case, but bulk
traffic is slower.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from weftnet.contract.ipc import ForwarderReport, RouterReport

_PROTOCOLS: Final = {"tcp": "TCP", "udp": "UDP"}


def summary(report: RouterReport) -> str:
    """Summarise in a line which frames are coalesced and how many peers get UDP GSO."""
    parts = [f"{protocol} {_bridge(report, key)}" for key, protocol in _PROTOCOLS.items()]
    peers = report.forwarders
    if peers:
        taken = sum(not each.segments_refused for each in peers)
        parts.append(f"UDP segments to {taken} of {len(peers)} peers")
    return ", ".join(parts)


def _bridge(report: RouterReport, protocol: str) -> str:
    kinds = [kind for kind in report.joins if kind.startswith(protocol)]
    if not kinds:
        return "not joined"
    refused = [kind for kind in kinds if kind in report.joins_refused]
    if not refused:
        return "joined"
    only = "" if refused == kinds else f" for IPv{refused[0][-1]}"
    return f"not joined{only} (the bridge port refuses that)"


def refusals(report: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the kernel's refusals in a node's JSON report, each with a remedy."""
    if joins := (report.get("Joins") or {}).get("Refused"):
        kinds = ", ".join(f"{_PROTOCOLS[each[:-1]]} over IPv{each[-1]}" for each in joins)
        yield (
            f"the bridge port takes no joined frames of {kinds}: bulk traffic is slower",
            "a newer kernel may take them; those of UDP need Linux 6.2",
        )
    peers = [
        f"{each['Name']}({each['NickName']})"
        for each in report.get("Forwarders") or ()
        if each.get("SegmentsRefused")
    ]
    if peers:
        yield (
            f"no UDP segments can be sent to {', '.join(peers)}: bulk traffic is slower",
            "check the route for IPsec, or an interface without checksum offload",
        )


def degradation(forwarder: ForwarderReport) -> str:
    """Describe how a connection is degraded; "" if it is not."""
    return "; ".join(_degradation(forwarder))


def _degradation(forwarder: ForwarderReport) -> Iterator[str]:
    if forwarder.degraded:
        yield forwarder.degraded
    if forwarder.segments_refused:
        yield (
            f"the kernel refuses UDP segments ({forwarder.segments_refused}): datagrams leave one"
            " by one; is there IPsec, or an interface without checksum offload?"
        )
