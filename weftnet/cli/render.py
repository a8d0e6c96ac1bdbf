"""Prints the tables of ``weft report``. Text that comes from peers is escaped."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from weftnet.api.views.printable import printable
from weftnet.base.text import milliseconds
from weftnet.cli.terminal import table
from weftnet.contract import flow_cache
from weftnet.contract.counters import Counter
from weftnet.contract.status import ConnectionRecord, ForwarderRecord


def print_report(report: dict[str, Any]) -> None:
    """Print identity, connections, MAC addresses and every counter that is not zero."""
    router = report["Router"]
    state = "ready" if report["Ready"] else "not ready"
    _print_line(f"{_peer(router)}  {state}  version {report['Version']}")
    if report["UptimeSeconds"] is not None:
        _print_line(
            f"router up {report['UptimeSeconds']:.0f} s, capture {report['Capture']}, "
            f"loops {report['Loops']}, MTU {report['MTU']}, "
            f"bridge repairs {report['BridgeRepairs']}",
        )
    ignored, lost = router["MessagesIgnored"], router["UnicastsLost"]
    if ignored or lost:
        _print_line(f"mesh messages ignored {ignored}, gossip unicasts lost {lost}")
    if cache := report["FlowCache"]:
        _print_line(f"flow cache {flow_cache.summary(cache | {'RefusedPorts': ()})}")
        for port in cache["RefusedPorts"]:
            _print_line(f"Not cached: {port['Reason']}")
    for warning in report["Warnings"]:
        _print_line(f"Warning: {warning}")
    connections = msgspec.convert(router["Connections"] or [], list[ConnectionRecord])
    forwarders = msgspec.convert(report["Forwarders"], list[ForwarderRecord])
    for each in forwarders:
        if each.degraded:
            _print_line(f"Degraded: {each.label}: {each.degraded}")
    _print_table(
        "Connections",
        ("address", "state", "peer or error"),
        (
            (
                f"{'->' if each.outbound else '<-'} {each.address}",
                each.state,
                f"{each.name}({each.nick})" if each.name else each.info,
            )
            for each in connections
        ),
    )
    _print_table(
        "Forwarders",
        ("peer", "cipher", "mtu", "rtt", "loss", "tx bytes", "rx bytes"),
        (
            (
                each.label,
                each.cipher,
                each.mtu,
                each.rtt_ms and f"{milliseconds(each.rtt_ms)} ms",
                None if each.loss is None else f"{each.loss:.0%}",
                each.tx_bytes,
                each.rx_bytes,
            )
            for each in forwarders
        ),
    )
    _print_ranges(report.get("IPAM"))
    _print_table(
        f"MAC addresses ({router['MACsTotal']})",
        ("mac", "peer", "last seen"),
        ((each["Mac"], _peer(each), each["LastSeen"]) for each in router["MACs"] or ()),
    )
    meanings = {counter.value: counter.meaning for counter in Counter}
    _print_table(
        "Counters",
        ("counter", "value", "meaning"),
        (
            (name, value, meanings.get(name, ""))
            for name, value in report["Counters"].items()
            if value
        ),
    )


def print_paths(report: dict[str, Any]) -> None:
    """Print for each neighbour which frames the kernel and the router forward, and how many."""
    rows: list[tuple[object, ...]] = []
    for each in msgspec.convert(report["Forwarders"], list[ForwarderRecord]):
        sent, received = each.kernel_tx_frames, each.kernel_rx_frames
        by_router = (each.tx_frames - sent, each.rx_frames - received)
        kernel, router = "between known MAC addresses", "first, flooded, oversized and GSO frames"
        if reason := each.not_fast:
            kernel, router = f"none: {reason}", "all"
        rows.append((each.label, "kernel (fastdp)", sent, received, kernel))
        rows.append(("", "router (sleeve)", *by_router, router))
    _print_table("Forwarding paths", ("peer", "path", "sent", "received", "which frames"), rows)
    if not rows:
        _print_line("No frames are forwarded: the node has no connected peer; see weft status.")


def _print_ranges(ipam: dict[str, Any] | None) -> None:
    """Print the number of addresses that each peer owns, the largest first."""
    shares: dict[tuple[str, str, bool], int] = {}
    for entry in (ipam or {}).get("Entries") or ():
        key = (entry["Peer"], entry["Nickname"], entry["IsKnownPeer"])
        shares[key] = shares.get(key, 0) + entry["Size"]
    if ipam is not None:
        _print_table(
            f"Addresses of {ipam['Range']}, {ipam['ActiveIPs']} in use here",
            ("peer", "addresses", ""),
            (
                (f"{name}({nick})", size, "" if known else "unreachable")
                for (name, nick, known), size in sorted(
                    shares.items(), key=lambda item: (-item[1], item[0])
                )
            ),
        )


def _peer(each: dict[str, Any]) -> str:
    return f"{each['Name']}({each['NickName']})"


def _print_line(text: str) -> None:
    print(printable(text))


def _print_table(title: str, columns: tuple[str, ...], rows: Iterable[tuple[object, ...]]) -> None:
    cells = [["" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    if cells:
        print(f"\n{title}\n{table(columns, cells)}", end="")
