"""Formats ``weft status connections`` for a terminal: a row per peer, with its faults below."""

from __future__ import annotations

import datetime as dt
import math
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from weftnet.api.views.printable import printable
from weftnet.base.text import milliseconds
from weftnet.cli.terminal import display_width, highlight, table
from weftnet.contract.overlays import FAST, SLEEVE, TCP
from weftnet.contract.status import (
    LOSSY,
    ConnectionRecord,
    DirectPath,
    PeerPath,
    RouteKind,
    faults_of,
)
from weftnet.options.common import DEFAULT_PORT

_TITLES: Final = ("HOST", "ADDRESS", "STATE", "PATH", "ENCRYPTION", "RTT", "LOSS", "MTU")
#: The label printed before each value if the terminal is too narrow for columns.
_LABELS: Final = ("", "", "", "", "encryption ", "RTT ", "loss ", "MTU ")
_PATHS: Final = {FAST: "fast path", SLEEVE: "UDP", TCP: "TCP"}
_NICK_LEN_MAX: Final = 40
#: Maximum number of idle peers that get a row. If there are more, as in a thin mesh, the table
#: shows only their number.
_IDLE_MAX: Final = 10
_INDENT: Final = "    "

#: A row's cells ("" if empty), and the faults to print below the row.
_Row = tuple[list[str], list[str]]


def connection_table(
    connections: Sequence[ConnectionRecord], paths: Sequence[PeerPath], width: int, now_s: float
) -> str:
    """Return the table for a terminal of ``width`` columns. Text that peers chose is escaped."""
    idle = [each for each in paths if each.route is RouteKind.IDLE]
    hidden = {each.name for each in idle} if len(idle) > _IDLE_MAX else set()
    rows = list(_rows(connections, [each for each in paths if each.name not in hidden], now_s))
    if not rows:
        return "this node has no peers; add one with 'weft connect'\n"
    cells = [[printable(cell) or "-" for cell in row] for row, _ in rows]
    for row in cells:
        row[2] = highlight(row[2])
    head, *lines = table(_TITLES, cells).splitlines()
    has_room = max(map(display_width, (head, *lines))) <= width
    out = [head] if has_room else []
    for line, (row, faults) in zip(lines, rows, strict=True):
        values = (label + cell for label, cell in zip(_LABELS, row, strict=True) if cell)
        out += [line] if has_room else _wrap(", ".join(values), width, "")
        out += (part for fault in faults for part in _wrap(fault, width, _INDENT))
    if hidden:
        out += _wrap(f"{len(hidden)} more peers are idle; see 'weft status paths'", width, "")
    return "\n".join([*out, ""])


def _wrap(text: str, width: int, indent: str) -> list[str]:
    return textwrap.wrap(
        printable(text),
        max(width, 20),
        initial_indent=indent,
        subsequent_indent=_INDENT,
        break_on_hyphens=False,
    )


def _rows(
    connections: Sequence[ConnectionRecord], paths: Sequence[PeerPath], now_s: float
) -> Iterator[_Row]:
    """Yield the rows of neighbours and of targets with no known peer, then of the other peers."""
    routes = {each.name: each for each in paths}
    nicks = {each.name: each.nick or "" for each in connections if each.name}
    hosts = _host_names(nicks | {each.name: each.nick for each in paths})

    others = routes.keys() - nicks.keys()
    dialled: dict[str, list[tuple[str, ConnectionRecord]]] = {}

    def relay(route: PeerPath | None) -> str:
        return f"via {hosts.get(route.via, route.via)}" if route and route.via else ""

    for each in connections:
        # Omit the default port, and the ephemeral port of an inbound connection.
        usual = f":{DEFAULT_PORT}" if each.outbound else f":{each.address.rpartition(':')[2]}"
        address = each.address.removesuffix(usual)
        if each.likely_name and each.likely_name in others:
            dialled.setdefault(each.likely_name, []).append((address, each))
            continue
        head = [
            hosts.get(each.name or "", ""),
            address,
            "lossy" if _is_avoided_for_loss(each) else each.state,
        ]
        if each.name is None:
            yield [*head, *[""] * 5], _target_faults(each, now_s)
            continue
        cells, faults = _measurements(each), faults_of(each)
        cells[0] = relay(routes.pop(each.name, None)) or cells[0]
        yield [*head, *cells], [*faults, each.not_trusted] if each.not_trusted else faults
    for route in routes.values():
        if (path := route.path) is not None:
            address = path.address.removesuffix(f":{DEFAULT_PORT}")
            cells, faults = _measurements(path), faults_of(path)
        else:
            address, cells = "", [relay(route), *[""] * 4]
            faults = [route.reason] if route.reason and route.route is not RouteKind.IDLE else []
        for dialled_at, target in dialled.get(route.name, ()):
            address = address or dialled_at
            failed = "no connection" if address == dialled_at else f"no connection to {dialled_at}"
            faults += (f"{failed}: {fault}" for fault in _target_faults(target, now_s))
        yield [hosts[route.name], address, route.route, *cells], faults


def _is_avoided_for_loss(link: ConnectionRecord) -> bool:
    """Return whether a connection is pending only because it is lossy, so that routes avoid it."""
    return link.state == "pending" and LOSSY in (link.degraded or "")


def _host_names(nicks: dict[str, str]) -> dict[str, str]:
    """Map each peer name to its nickname, and add the name if the nickname is not unique."""
    short = {}
    for name, nick in nicks.items():
        text = printable(nick).strip()
        short[name] = text if len(text) <= _NICK_LEN_MAX else f"{text[: _NICK_LEN_MAX - 1]}…"
    uses = Counter(short.values())
    return {
        name: f"{name}({nick})" if uses[nick] > 1 and nick else nick or name
        for name, nick in short.items()
    }


def _measurements(link: ConnectionRecord | DirectPath) -> list[str]:
    """Return the cells from PATH to MTU of a connection or a direct path."""
    encryption = (link.cipher if link.encrypted else "") or "none"
    loss = "" if link.loss is None else f"{link.loss:.0%}"
    rtt = f"{milliseconds(link.rtt_ms)} ms" if link.rtt_ms else ""
    if isinstance(link, ConnectionRecord) and link.state != "established":
        return ["", encryption, rtt if _is_avoided_for_loss(link) else "", loss, ""]
    # TCP has no MTU to show, because it forwards packets of any length.
    mtu = "" if link.overlay == TCP else str(link.mtu or "")
    return [_PATHS.get(link.overlay or "", link.overlay or ""), encryption, rtt, loss, mtu]


def _target_faults(target: ConnectionRecord, now_s: float) -> list[str]:
    if not target.error:
        return []
    if target.state != "failed":
        return [target.error]
    if target.retry_at is None:
        return [f"{target.error}; no further attempt"]
    wait_s = dt.datetime.fromisoformat(target.retry_at).timestamp() - now_s
    return [f"{target.error}; next attempt in {max(1, math.ceil(wait_s))} s"]
