"""Prints the tables of ``weft report``. Text that comes from peers is escaped."""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Iterable

from weftnet.api.views.printable import printable
from weftnet.base.text import milliseconds
from weftnet.cli.terminal import table
from weftnet.contract import flow_cache
from weftnet.contract.counters import Counter
from weftnet.contract.report import Ipam, Report
from weftnet.contract.status import ConnectionRecord, ForwarderRecord


def print_report(report: Report) -> None:
    """Print identity, connections, MAC addresses and every counter that is not zero."""
    router, state = report.router, "ready" if report.ready else "not ready"
    _print_line(f"{router.name}({router.nick})  {state}  version {report.version}")
    if report.uptime_seconds is not None:
        _print_line(
            f"router up {report.uptime_seconds:.0f} s, capture {report.capture}, "
            f"loops {report.loops}, MTU {report.mtu}, bridge repairs {report.bridge_repairs}",
        )
    ignored, lost = router.messages_ignored, router.unicasts_lost
    if ignored or lost:
        _print_line(f"mesh messages ignored {ignored}, gossip unicasts lost {lost}")
    if cache := report.flow_cache:
        _print_line(f"flow cache {flow_cache.summary(cache | {'RefusedPorts': ()})}")
        for port in cache["RefusedPorts"]:
            _print_line(f"Not cached: {port['Reason']}")
    for warning in report.warnings:
        _print_line(f"Warning: {warning}")
    for each in report.forwarders:
        if each.degraded:
            _print_line(f"Degraded: {each.label}: {each.degraded}")
    connections = map(_connection_row, router.connections)
    _print_table("Connections", ("address", "state", "peer or error"), connections)
    titles = ("peer", "cipher", "mtu", "rtt", "loss", "tx bytes", "rx bytes")
    _print_table("Forwarders", titles, map(_forwarder_row, report.forwarders))
    if report.ipam:
        _print_ranges(report.ipam)
    macs = ((e["Mac"], f"{e['Name']}({e['NickName']})", e["LastSeen"]) for e in router.macs)
    _print_table(f"MAC addresses ({router.macs_total})", ("mac", "peer", "last seen"), macs)
    meanings = {counter.value: counter.meaning for counter in Counter}
    counters = ((name, n, meanings.get(name, "")) for name, n in report.counters.items() if n)
    _print_table("Counters", ("counter", "value", "meaning"), counters)


def _connection_row(each: ConnectionRecord) -> tuple[object, ...]:
    peer = f"{each.name}({each.nick})" if each.name else each.info
    return f"{'->' if each.outbound else '<-'} {each.address}", each.state, peer


def _forwarder_row(each: ForwarderRecord) -> tuple[object, ...]:
    rtt = each.rtt_ms and f"{milliseconds(each.rtt_ms)} ms"
    loss = None if each.loss is None else f"{each.loss:.0%}"
    return each.label, each.cipher, each.mtu, rtt, loss, each.tx_bytes, each.rx_bytes


def print_paths(report: Report) -> None:
    """Print for each neighbour which frames the kernel and the router forward, and how many."""
    rows: list[tuple[object, ...]] = []
    for each in report.forwarders:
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


def _print_ranges(ipam: Ipam) -> None:
    """Print the number of addresses that each peer owns, the largest first."""
    shares = Tally[tuple[str, bool]]()
    for entry in ipam.entries:
        shares[f"{entry.peer}({entry.nickname})", entry.is_known_peer] += entry.size
    rows = [(peer, size, "" if known else "unreachable") for (peer, known), size in shares.items()]
    title = f"Addresses of {ipam.range}, {ipam.active_ips} in use here"
    _print_table(title, ("peer", "addresses", ""), sorted(rows, key=lambda row: (-row[1], row)))


def _print_line(text: str) -> None:
    print(printable(text))


def _print_table(title: str, columns: tuple[str, ...], rows: Iterable[tuple[object, ...]]) -> None:
    cells = [["" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    if cells:
        print(f"\n{title}\n{table(columns, cells)}", end="")
