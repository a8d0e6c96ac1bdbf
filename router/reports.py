"""Builds the parts of the router's report to control, from which status and metrics are made.

The parts are the counters, the connections and direct paths, and the MAC addresses in the FDB.
"""

from __future__ import annotations

import os
import time
from typing import Final

import msgspec

from weftnet.base.ip import join_host_port
from weftnet.contract.counters import Counter
from weftnet.contract.ipc import ForwarderReport, MacReport, PeerSpec
from weftnet.contract.overlays import FAST, TCP, LinkState
from weftnet.contract.status import LOSSY, OVER_TCP
from weftnet.native import lib
from weftnet.native.datapath import Datapath, ForwarderStats
from weftnet.native.fast import FastCounts
from weftnet.router.connections.connections import SleeveConnection, SleeveConnections
from weftnet.router.connections.keys import ForwarderKeys
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.fast_path import FastPath, NoFastPath
from weftnet.router.flow_cache.cache import FlowCache
from weftnet.router.liveness import LinkStatus, Liveness
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.udp import SleeveSocket

#: Status shows a wrong source address of a neighbour's frames for at most this long.
_WRONG_ADDR_SHOWN_S: Final = 60.0
#: Status stops showing the wrong address sooner if an echo response from the right address arrives
#: this long after the last frame from the wrong address.
_WRONG_ADDR_OVER_S: Final = 10.0
_GIVEN_UP: Final = {
    LinkState.SILENT: "silent: echo requests get no response",
    LinkState.HELD: "held down: it responds again after a silence",
}


def count_all(datapath: Datapath, udp: SleeveSocket) -> dict[str, int]:
    """Return all counters of the data path by name."""
    counters = dict(zip((str(each) for each in Counter), datapath.counters(), strict=True))
    counters[Counter.DROP_SOCKET_BUFFER] = udp.drops()
    return counters


def mac_reports(
    datapath: Datapath, table: PeerTable, limit: int
) -> tuple[tuple[MacReport, ...], int]:
    """Return up to ``limit`` MAC addresses of the FDB with their peers, and the total number."""
    peers = table.peers_by_index()
    now_s = int(time.monotonic())
    entries, total = datapath.fdb_entries(limit)
    unknown = PeerSpec(b"\0" * 6, "")
    found = tuple(
        MacReport(
            mac,
            peers.get(index, unknown).name,
            peers.get(index, unknown).nick,
            max(0, now_s - seen_s),
        )
        for mac, index, seen_s in entries
    )
    return found, total


_GSO_TYPES: Final = {
    "tcp4": lib.WN_COALESCE_TCP4,
    "tcp6": lib.WN_COALESCE_TCP6,
    "udp4": lib.WN_COALESCE_UDP4,
    "udp6": lib.WN_COALESCE_UDP6,
}


def gso_type_names(mask: int) -> tuple[str, ...]:
    """Return the names of the GSO types in a mask of WN_COALESCE_ bits."""
    return tuple(name for name, bit in _GSO_TYPES.items() if mask & bit)


def forwarder_reports(
    datapath: Datapath,
    table: PeerTable,
    connections: SleeveConnections,
    fast: FastPath | NoFastPath,
    cache: FlowCache | None,
) -> tuple[ForwarderReport, ...]:
    """Return a report for each neighbour, with the sum of the router's and the kernel's counts."""
    now, liveness = time.monotonic(), connections.liveness
    detoured = {each.dst for each in table.applied.unicast if each.via != each.dst}
    out = []
    for name, neighbour in table.neighbours.items():
        stats = datapath.forwarder_stats(neighbour.forwarder)
        kernel, cipher = fast.counts(name), neighbour.connection.cipher
        report = _report(table.peers[name], stats, cipher, kernel, fast.off_reason(name), cache)
        if (sleeve := connections.get(name)) is not None:
            report = _with_sleeve(report, sleeve, now)
            report = _with_echoes(report, liveness, sleeve.index, is_detoured=name in detoured)
        if not report.degraded and _is_misaddressed(
            stats, liveness.status(neighbour.forwarder), now
        ):
            reason = f"its frames are dropped: they come from the wrong address, {stats.wrong_addr}"
            report = msgspec.structs.replace(report, degraded=reason)
        out.append(report)
    return tuple(out)


def _is_misaddressed(stats: ForwarderStats, echoes: LinkStatus, now: float) -> bool:
    """Return whether a neighbour's frames seem to be still coming from a wrong address."""
    ago_s = now - stats.wrong_addr_s
    is_over = ago_s >= min(_WRONG_ADDR_SHOWN_S, echoes.quiet_s + _WRONG_ADDR_OVER_S)
    return stats.wrong_addr not in ("", stats.addr) and not is_over


def path_reports(
    datapath: Datapath, table: PeerTable, paths: DirectPaths, cache: FlowCache | None
) -> tuple[ForwarderReport, ...]:
    """Return a report for each direct path that is in use."""
    now = time.monotonic()
    reports = {
        each.forwarder: msgspec.structs.replace(
            _report(
                table.peers[name],
                datapath.forwarder_stats(each.forwarder),
                each.terms.cipher,
                each.vxlan.counts(),
                each.vxlan.off_reason(now),
                cache,
            ),
            state="established",
            pmtu_bytes=each.path.mtu.kernel_bytes,
            rtt_us=round(each.path.rtt_s * 1e6),
            nat=each.path.is_translated,
            **_key_fields(each.keys, now),
        )
        for name, each in paths.opened.items()
        if paths.takes_frames(each)
    }
    return tuple(_with_echoes(each, paths.liveness, index) for index, each in reports.items())


def _report(
    peer: PeerSpec,
    stats: ForwarderStats,
    cipher: str,
    kernel: FastCounts,
    fast_path_off_reason: str,
    cache: FlowCache | None,
) -> ForwarderReport:
    is_fast = not fast_path_off_reason
    return ForwarderReport(
        peer=peer.name,
        nick=peer.nick,
        addr=join_host_port(stats.addr, stats.port) if stats.addr else "",
        mtu=stats.mtu,
        tx_frames=stats.tx_frames + kernel.tx_frames,
        tx_datagrams=stats.tx_datagrams + kernel.tx_frames,
        tx_bytes=stats.tx_bytes + kernel.tx_bytes,
        rx_frames=stats.rx_frames + kernel.rx_frames,
        rx_datagrams=stats.rx_datagrams + kernel.rx_frames,
        rx_bytes=stats.rx_bytes + kernel.rx_bytes,
        kernel_tx_frames=kernel.tx_frames,
        kernel_rx_frames=kernel.rx_frames,
        cipher=cipher,
        overlay=FAST if is_fast else "sleeve",
        not_fast=fast_path_off_reason,
        not_cached=None if cache is None else cache.off_reason_for(peer.name, is_fast=is_fast),
        segments_refused=os.strerror(stats.segments_err) if stats.segments_err else "",
    )


def _with_sleeve(report: ForwarderReport, sleeve: SleeveConnection, now: float) -> ForwarderReport:
    forwarder = sleeve.forwarder
    received_at = forwarder.received_at
    outside = f"its heartbeats come from {sleeve.untrusted}, outside --trusted-subnets"
    return msgspec.structs.replace(
        report,
        conn=sleeve.conn,
        overlay=TCP if forwarder.on_stream else report.overlay,
        not_fast=OVER_TCP if forwarder.on_stream else report.not_fast,
        state=forwarder.state.value,
        pmtu_bytes=forwarder.path.kernel_bytes,
        rtt_us=round(forwarder.rtt_s * 1e6),
        stack_frag=forwarder.stack_frag,
        heard_ago_s=-1.0 if received_at is None else now - received_at,
        degraded=outside if sleeve.untrusted else forwarder.degraded(now),
        **_key_fields(sleeve.keys, now),
    )


def _with_echoes(
    report: ForwarderReport, liveness: Liveness, forwarder: int, *, is_detoured: bool = False
) -> ForwarderReport:
    sleeve, vxlan = liveness.status(forwarder), liveness.status(forwarder, FAST)
    used = vxlan if report.overlay == FAST else sleeve
    # A very lossy link is often silent for a moment. Report it as lossy, not as silent.
    is_silent = sleeve.state.is_given_up and not sleeve.is_lossy
    is_lossy = not is_silent and (used.is_lossy or sleeve.state.is_given_up)
    problem = _GIVEN_UP[sleeve.state] if is_silent else ""
    if is_lossy:
        problem = LOSSY + ("frames take a detour" if is_detoured else "no better route is known")
    return msgspec.structs.replace(
        report,
        # An idle VXLAN link has too few echoes to measure its loss, so fall back to the sleeve's.
        loss=sleeve.loss if used.loss is None else used.loss,
        lossy=is_lossy,
        echoes=bool(sleeve.rtt_us),
        rtt_us=sleeve.rtt_us or report.rtt_us,
        silent=is_silent,
        # Take the maximum, not the sum, since most faults hit both the sleeve and VXLAN.
        silences=max(sleeve.silences, vxlan.silences),
        flaps=max(sleeve.flaps, vxlan.flaps),
        degraded="; ".join(filter(None, (report.degraded, problem))),
    )


def _key_fields(keys: ForwarderKeys | None, now: float) -> dict[str, float | bool]:
    if keys is None:
        return {}
    return {"key_age_s": now - keys.renewal.current.made_at, "renews_keys": keys.renewal.agreed}
