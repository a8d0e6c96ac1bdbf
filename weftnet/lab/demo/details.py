"""The output of ``weft demo --details``: every pair, IPAM, the packet trace and counters."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from weftnet.base.ip import Family
from weftnet.lab.demo.addresses import Addresses, Share
from weftnet.lab.demo.results import Details, Hop, LinkResult, PairResult, RawResult, Summary

_DUMP_BYTES = 80
_BAR_WIDTH = 40
Parts = tuple[tuple[str, int], ...]
#: The parts of a datagram after its UDP header.
_VXLAN_PARTS: Parts = (("VXLAN", 4), ("short IDs", 4), ("frame", 0))
_PLAIN_PARTS: Parts = (
    ("sender", 6),
    ("source peer", 6),
    ("dest. peer", 6),
    ("frame length", 2),
    ("frame", 0),
)
_SEALED_PARTS: Parts = (("sender", 6), ("DF, number", 8), ("tag", 16), ("ciphertext", 0))


def show_details(console: Console, summary: Summary, details: Details) -> None:
    """Print all tables and traces."""
    console.print(_pairs_table(summary.pairs, summary.raw))
    console.print(_links_table(summary.connections))
    if summary.addresses is not None:
        _show_addresses(console, summary.addresses)
    family = Family.IPV6 if summary.ipv6 else Family.IPV4
    outer = (("Ethernet", 14), (str(family), family.header_len), ("UDP", 8))
    if details.arp_path:
        request = "a neighbour solicitation" if summary.ipv6 else "an ARP request"
        _show_path(console, details.arp_path, f"{request}, flooded to all nodes")
        _show_bytes(console, details.arp_path, outer + _PLAIN_PARTS)
    _show_path(console, details.ping_path, "one ping request")
    parts = _SEALED_PARTS if summary.encrypted else _PLAIN_PARTS
    is_vxlan = any(link.overlay == "fastdp" for link in summary.connections)
    _show_bytes(console, details.ping_path, outer + (_VXLAN_PARTS if is_vxlan else parts))
    console.print(_fdb_table(details.reports))
    console.print(_counter_table(details.reports))
    console.print()


def _pairs_table(pairs: tuple[PairResult, ...], raw: RawResult) -> Table:
    table = Table(title="Between containers", title_justify="left")
    for heading in ("from", "to", ""):
        table.add_column(heading)
    for heading in ("ping ms", "TCP Gbit/s", "÷ raw", "UDP Gbit/s", "÷ raw", "MTU"):
        table.add_column(heading, justify="right")
    for pair in pairs:
        table.add_row(
            pair.from_,
            pair.to,
            "ok" if pair.ok else Text("failed", "bold red"),
            number(pair.ping_ms, 3),
            number(pair.tcp_gbps, 2),
            _ratio(pair.tcp_gbps, raw.tcp_gbps),
            number(pair.udp_gbps, 2),
            _ratio(pair.udp_gbps, raw.udp_gbps),
            str(pair.mtu),
        )
    table.add_section()
    figures = (number(raw.ping_ms, 3), number(raw.tcp_gbps, 2), "1.00")
    table.add_row("raw veth", "", "", *figures, number(raw.udp_gbps, 2), "1.00", "")
    return table


def number(value: float | None, digits: int) -> str:
    """Format a figure, or a dash if its test failed."""
    return "–" if value is None else f"{value:.{digits}f}"


def _ratio(value: float | None, of: float) -> str:
    return "–" if value is None or not of else f"{value / of:.2f}"


def _links_table(links: tuple[LinkResult, ...]) -> Table:
    table = Table(title="Connections", title_justify="left")
    for heading in ("node", "", "peer", "state", "overlay", "cipher"):
        table.add_column(heading)
    for heading in ("MTU", "RTT ms"):
        table.add_column(heading, justify="right")
    table.add_column("degraded")
    for link in links:
        table.add_row(
            link.node,
            "→" if link.outbound else "←",
            link.peer,
            link.state,
            link.overlay,
            link.cipher,
            str(link.mtu or "–"),
            number(link.rtt_ms, 3),
            link.degraded,
        )
    return table


def _heading(console: Console, subject: str, text: str) -> None:
    console.print(Text.assemble("\n", (subject, "bold"), f": {text}"))


def _show_addresses(console: Console, addresses: Addresses) -> None:
    """Print the shares of the range as bars, before and after a node is killed."""
    _heading(console, "Addresses", f"{addresses.range}, consensus in {addresses.division_s:.1f} s")
    _show_shares(console, addresses.before)
    console.print(
        f" {addresses.lost} is killed; weft rmpeer {addresses.lost} on {addresses.heir}: "
        f"{addresses.taken_over:,} addresses taken over"
    )
    _show_shares(console, addresses.after)


def _show_shares(console: Console, shares: tuple[Share, ...]) -> None:
    for share in shares:
        filled = round(share.percent / 100 * _BAR_WIDTH)
        bar = "█" * filled + "░" * (_BAR_WIDTH - filled)
        used = "" if share.in_use is None else f"  {share.in_use} in use"
        console.print(f"  {share.node:<6} {bar} {share.percent:5.1f} %  {share.ips:>9,}{used}")


def _show_path(console: Console, path: tuple[Hop, ...], what: str) -> None:
    _heading(console, "Life of a packet", f"{what}, captured at each hop")
    for index, hop in enumerate(path, 1):
        console.print(f" {index}. {hop.place}", style="bold")
        for line in hop.lines:
            console.print(f"      {line}", soft_wrap=True)


def _show_bytes(console: Console, path: tuple[Hop, ...], parts: Parts) -> None:
    datagrams = [hop for hop in path if hop.on_underlay]
    if datagrams:
        console.print("\nThe first datagram's bytes", style="bold")
        for label, octets in _dump(datagrams[0].data, parts):
            console.print(f"  {label:<16}{octets}")
    console.print()


def _dump(data: bytes, parts: Parts) -> Iterator[tuple[str, str]]:
    """Yield the headers and the first bytes of a datagram's content in hex, with labels."""
    at = 0
    *headers, (last, _) = parts
    for label, length in (*headers, (last, _DUMP_BYTES)):
        part = data[at : at + length]
        at += length
        for start in range(0, len(part), 20):
            more = " …" if label == last and start + 20 >= length and at < len(data) else ""
            yield label if start == 0 else "", part[start : start + 20].hex(" ") + more


def _fdb_table(reports: dict[str, dict[str, Any]]) -> Table:
    table = Table(title="Forwarding tables", title_justify="left")
    table.add_column("MAC address")
    for node in reports:
        table.add_column(f"seen by {node} at")
    known = {
        node: {entry["Mac"]: entry["NickName"] for entry in report["Router"]["MACs"] or ()}
        for node, report in reports.items()
    }
    for mac in sorted({mac for table_of in known.values() for mac in table_of}):
        table.add_row(mac, *(known[node].get(mac, "–") for node in reports))
    return table


def _counter_table(reports: dict[str, dict[str, Any]]) -> Table:
    table = Table(title="Counters (non-zero)", title_justify="left")
    table.add_column("counter")
    for node in reports:
        table.add_column(node, justify="right")
    counters = {node: report["Counters"] for node, report in reports.items()}
    names = dict.fromkeys(name for counted in counters.values() for name in counted)
    for name in names:
        values = [counted.get(name, 0) for counted in counters.values()]
        if any(values):
            table.add_row(name, *(f"{value:,}" for value in values))
    return table
