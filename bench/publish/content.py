"""Functions that turn the result of one benchmark into published text and charts. Sans-IO."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from bench.ciphers import limit, tunnels
from bench.ciphers.tunnels import CipherResult
from bench.environment import BUSY_PERCENT, Run
from bench.figures import Figures
from bench.publish import chart
from bench.publish.chart import Series
from bench.system import paths
from bench.system.load import LOADED_STREAMS, UDP_PAYLOAD_BYTES, LoadedRtt
from bench.system.run import SystemResult
from bench.targets import GOALS
from bench.wan.run import WanResult

#: The charts, relative to the page.
PLAIN_CHART: Final = "benchmarks/unencrypted.svg"
LOCAL_CHART: Final = "benchmarks/local.svg"
ENCRYPTED_CHART: Final = "benchmarks/encrypted.svg"
#: The start of a line that names the machine of a run.
MACHINE: Final = "Machine: "

_PLAIN: Final = {
    "raw": "bridges, no overlay",
    "vxlan": "kernel VXLAN",
    "weft": "Weftnet, fast path",
    "uncached": "Weftnet, no flow cache",
    "sleeve": "Weftnet, workers",
    "pipeline": "Weftnet, anyio pipeline",
}
_LOCAL: Final = {"bridge": "plain bridge"} | {name: _PLAIN[name] for name in paths.CACHE_VARIANTS}
_CIPHERS: Final = {
    "plain": "Weftnet, workers, unencrypted",
    "gcm": "Weftnet, AES-256-GCM",
    "secretbox": "Weftnet, secretbox",
    limit.VARIANT: "minimal tunnel (the limit)",
}
_RIVALS: Final = {"wireguard_go": "wireguard-go", "nebula": "Nebula"}
_TCP1: Final = "TCP, 1 stream, Gbit/s"
_RR: Final = "Requests/s"
_CRR: Final = "New connections/s"
_REDIS: Final = "Redis, requests/s"
_UDP_OF: Final = "UDP, {:,} bytes, packets/s"
_UDP: Final = _UDP_OF.format(UDP_PAYLOAD_BYTES)
#: The parts with too many figures for one table: regions, and a pattern for the keys of each.
#: The first match counts. All other figures stand in the region that has the part's name.
_SUBJECTS: Final = {
    "system": {
        "latency": r"^rtt_|^loss",
        "vxlan-ratios": r"_over_vxlan",
        "cache-ratios": r"_over_un(cached|hooked)",
        "local-ratios": r"^local_",
    },
    "ciphers": {
        "cipher-cost": r"_over_plain",
        "limit": r"_over_limit",
        "loaded-ratios": r"_loaded_",
    },
    "attach": {"attach-cpu": r"^attach_.*cpu", "bursts": r"^burst_"},
    "stages": {"workers": r"^workers"},
    "mesh": {"mesh-idle": r"^idle_|^control_cpu", "mesh-memory": r"_mb"},
}
_WAN_VARIANTS: Final = {"": "Weftnet", "_vxlan": "Kernel VXLAN", "_wireguard_go": "wireguard-go"}
#: The rows of the table of WAN lines by key: the line, the figure, and its format.
_WAN_ROWS: Final = {
    "wan_uplink_arrived": (
        "the host's own uplink has 20 Mbit/s",
        "arrived of 15 × 60 kB twice a second",
        ".1%",
    ),
    "wan_reassembly_arrived": (
        "that uplink, idle again",
        "arrived of fragmented datagrams",
        ".1%",
    ),
    "wan_stream_arrived": (
        "100 Mbit/s and 50 ms; Weftnet over TCP",
        "arrived of 200 × 1,200 bytes once a second",
        ".1%",
    ),
    "route_change_ms": ("a new default route", "longest gap between datagrams, ms", ",.0f"),
    "wan_lossy_arrived": ("60 % loss, beside a third host", "arrived after 20 s", ".1%"),
    "wan_mtu_kept": ("an overloaded policer", "a container's path MTU, after ÷ before", ".2f"),
    "idle_pair_bytes_per_s": ("no traffic", "bytes a second, both directions", ",.0f"),
}
#: The first series of a table are also in its chart.
_PANELS: Final = 4


@dataclass(slots=True)
class Content:
    """What is published: the regions of both pages by name, and each chart's SVG by its path."""

    page: dict[str, str] = field(default_factory=dict)
    readme: dict[str, str] = field(default_factory=dict)
    charts: dict[str, str] = field(default_factory=dict)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
        + [f"| {' | '.join(row)} |" for row in rows]
    )


def _plain_series(system: SystemResult) -> list[Series]:
    udp = (
        Series(_UDP_OF.format(size), {name: rates[size] for name, rates in system.udp_pps.items()})
        for size in system.udp_pps["weft"]
    )
    return [
        Series(_TCP1, system.tcp1_gbps, 1),
        Series(_RR, system.rr_per_s),
        Series(_CRR, system.crr_per_s),
        Series(_REDIS, system.redis_per_s),
        Series("TCP, 4 streams, Gbit/s", system.tcp4_gbps, 1),
        *udp,
    ]


def _local_series(system: SystemResult) -> list[Series]:
    local = system.local
    return [
        Series(_TCP1, local.tcp1_gbps, 1),
        Series(_RR, local.rr_per_s),
        Series(_REDIS, local.redis_per_s),
    ]


def _encrypted_series(result: CipherResult) -> list[Series]:
    return [
        Series(_TCP1, result.tcp1_gbps, 1),
        Series(_RR, result.rr_per_s),
        Series(_CRR, result.crr_per_s),
        Series(_REDIS, result.redis_per_s),
        Series(_UDP, result.udp64_pps),
    ]


def _caveats(result: CipherResult) -> dict[str, str]:
    """Return for each rival what must follow its name wherever its figures stand."""
    return {
        name: " without offloads" if rival.offloads.unused() else ""
        for name, rival in result.rivals.items()
    }


def _encrypted_labels(result: CipherResult) -> dict[str, str]:
    return _CIPHERS | {name: _RIVALS[name] + caveat for name, caveat in _caveats(result).items()}


def _paths(picture: str, labels: Mapping[str, str], columns: Sequence[Series]) -> str:
    rows = (
        [label, *(series.text(series.median(variant)) for series in columns)]
        for variant, label in labels.items()
    )
    table = _table(["Path", *(series.title for series in columns)], rows)
    return f"![Bar chart of the table below]({picture})\n\n{table}"


def _cache(system: SystemResult) -> str:
    measured = (
        Series("From a container to a ClusterIP Service", system.service_rr_per_s),
        Series("From host to host, outside the overlay", system.host_rr_per_s),
    )
    rows = (
        [series.title, *(series.text(series.median(name)) for name in ("weft", "uncached"))]
        for series in measured
        if series.rounds
    )
    return _table([_RR, "Flow cache", "`--no-flow-cache`"], rows)


def _loaded(labels: Mapping[str, str], measured: LoadedRtt) -> str:
    """Return the round trips of some paths, idle and under load."""
    rows = []
    for variant, label in labels.items():
        idle, loaded = (
            [us / 1000 for us in each[variant]] for each in (measured.idle_us, measured.loaded_us)
        )
        rows.append(
            [
                label,
                f"{median(idle):.2f}",
                f"{median(loaded):.2f}",
                f"{min(loaded):.2f} to {max(loaded):.2f}",
                f"{median(measured.tcp_gbps[variant]):.1f}",
            ]
        )
    head = ["Path", "Idle, ms", f"Next to {LOADED_STREAMS} streams, ms", "Single rounds"]
    return _table([*head, "These streams, Gbit/s"], rows)


def _wan_lines(figures: Figures) -> str:
    rows = (
        [
            line,
            figure,
            *(f"{figures.values[key + each]:{form}}".replace("%", " %") for each in _WAN_VARIANTS),
        ]
        for key, (line, figure, form) in _WAN_ROWS.items()
    )
    return _table(["Line", "Figure", *_WAN_VARIANTS.values()], rows)


def _machine(record: Run) -> str:
    kernel = record.kernel.partition("-")[0]
    return f"{MACHINE}{record.cpu}, {record.cores} cores, Linux {kernel}, Python {record.python}."


def _busy_warning(record: Run) -> str:
    if record.busy_before_percent > BUSY_PERCENT:
        return " **The machine was busy with other work, so the figures are doubtful.**"
    return ""


def _figure_tables(
    part: str, figures: Figures, record: Run, caveats: Mapping[str, str]
) -> dict[str, str]:
    """Return a part's tables by region. The record of its run follows the last table."""
    subjects = _SUBJECTS.get(part, {})
    rows: dict[str, list[list[str]]] = {region: [] for region in (*subjects, part)}
    for goal in GOALS:
        if (value := figures.values.get(goal.key)) is not None:
            ends = figures.spread.get(goal.key, ())
            spread = " to ".join(f"{end:,.{goal.digits}f}" for end in ends)
            label = goal.label + caveats.get(goal.key.partition("_over_")[2], "")
            matching = (name for name, keys in subjects.items() if re.search(keys, goal.key))
            rows[next(matching, part)].append([label, goal.text(value), spread, f"`{goal.key}`"])
    head = ["Figure", "Measured", "Single rounds", "Key"]
    regions = {region: _table(head, each) for region, each in rows.items()}
    commit = record.commit.replace("+", " with uncommitted changes")
    regions[part] += (
        f"\n\n`python -m bench {part}` on {record.began:%Y-%m-%d},"
        f" Weftnet {record.version} (commit {commit}).{_busy_warning(record)}\n{_machine(record)}"
    )
    return regions


def _settings(system: SystemResult) -> str:
    settings = system.settings
    return (
        f"Unencrypted traffic: {len(system.tcp1_gbps['weft'])} rounds."
        f" MTU: {settings['container_mtu']} in the containers,"
        f" {settings['underlay_mtu']} on the underlay."
        f" Redis {settings['redis_version']}."
    )


def _rivals(result: CipherResult) -> str:
    rows = []
    for name, rival in result.rivals.items():
        lengths = (
            f"{offload} {'off' if offload in rival.offloads.unused() else 'on'} ({length:,.0f})"
            for offload, length in rival.offloads.by_name().items()
        )
        rows.append([_RIVALS[name], f"`{rival.version}`", rival.go, ", ".join(lengths)])
    head = ["Program", "Go module", "Built with", "Offloads seen (mean bytes per packet)"]
    return f"Encrypted traffic: {len(result.tcp1_gbps['gcm'])} rounds.\n\n{_table(head, rows)}"


def _headlines(ours: str, theirs: str, measured: Sequence[Series]) -> list[list[str]]:
    """Return the README's rows for two variants: one TCP stream, and the weakest series."""
    ratios = {series.title: series.median(ours) / series.median(theirs) for series in measured}
    weakest = min(ratios, key=ratios.__getitem__)
    return [
        [
            series.title,
            *(series.text(series.median(variant)) for variant in (ours, theirs)),
            f"{ratios[series.title]:.2f}" + (", the weakest" if series.title == weakest else ""),
        ]
        for series in measured
        if series.title in (_TCP1, weakest)
    ]


def _measured_on(record: Run) -> str:
    return (
        f"Measured on {record.began:%Y-%m-%d} between network namespaces of one machine"
        f" ({record.cpu}, {record.cores} cores).{_busy_warning(record)}"
    )


def _add_system(content: Content, system: SystemResult, figures: Figures, record: Run) -> None:
    plain, local = _plain_series(system), _local_series(system)
    content.page |= {
        "machine": _machine(record),
        "unencrypted": _paths(PLAIN_CHART, _PLAIN, plain),
        "local": _paths(LOCAL_CHART, _LOCAL, local),
        "cache": _cache(system),
        "loaded": _loaded(_PLAIN, system.under_load),
        "settings": _settings(system),
    }
    content.charts |= {
        PLAIN_CHART: chart.bars("Unencrypted paths", _PLAIN, paths.MESHES, plain[:_PANELS]),
        LOCAL_CHART: chart.bars("On one host", _LOCAL, paths.MESHES, local),
    }
    head = ["Unencrypted", "Weftnet", "Kernel VXLAN", "Ratio"]
    content.readme["unencrypted"] = (
        f"{_table(head, _headlines('weft', 'vxlan', plain))}\n\n"
        "Without the NIC's tunnel offload, the ratio for TCP is"
        f" {figures.values['tcp1_over_vxlan_cut']:.2f}.\n{_measured_on(record)}"
    )


def _add_ciphers(content: Content, result: CipherResult, record: Run) -> None:
    labels, series = _encrypted_labels(result), _encrypted_series(result)
    encrypting = {variant: label for variant, label in labels.items() if variant != "plain"}
    content.page |= {
        "encrypted": _paths(ENCRYPTED_CHART, labels, series),
        "encrypted-loaded": _loaded(encrypting, result.under_load),
        "rivals": _rivals(result),
    }
    content.charts[ENCRYPTED_CHART] = chart.bars(
        "Encrypted paths", labels, tunnels.VARIANTS, series[:_PANELS]
    )
    rows = _headlines("gcm", "wireguard_go", series)
    loaded_us = result.under_load.loaded_us
    ours, theirs = (median(loaded_us[variant]) / 1000 for variant in ("gcm", "wireguard_go"))
    label = f"Round-trip time during {LOADED_STREAMS} TCP streams, ms (**lower is better**)"
    rows.append([label, f"{ours:.1f}", f"{theirs:.1f}", f"{ours / theirs:.2f}"])
    head = ["Encrypted (default)", "Weftnet", labels["wireguard_go"], "Ratio"]
    content.readme["encrypted"] = f"{_table(head, rows)}\n\n{_measured_on(record)}"


def add_part(content: Content, part: str, result: object, figures: Figures, record: Run) -> None:
    """Add all that is published of one part. No region or chart has the results of two parts."""
    caveats: dict[str, str] = {}
    if isinstance(result, SystemResult):
        _add_system(content, result, figures, record)
    elif isinstance(result, CipherResult):
        _add_ciphers(content, result, record)
        caveats = _caveats(result)
    elif isinstance(result, WanResult):
        content.page["wan-lines"] = _wan_lines(figures)
    content.page |= _figure_tables(part, figures, record, caveats)
