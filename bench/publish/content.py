"""The published text and charts, made from a selection of results; no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Final

from bench.environment import BUSY_PERCENT, Run
from bench.figures import Figures
from bench.publish import chart
from bench.publish.chart import Series
from bench.publish.selection import Selection
from bench.system import ciphers, limit, paths
from bench.system.load import LOADED_STREAMS, UDP_PAYLOAD_BYTES
from bench.targets import GOALS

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


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
        + [f"| {' | '.join(row)} |" for row in rows]
    )


def _plain_series(found: Selection) -> list[Series]:
    system = found.system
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


def _local_series(found: Selection) -> list[Series]:
    local = found.system.local
    return [
        Series(_TCP1, local.tcp1_gbps, 1),
        Series(_RR, local.rr_per_s),
        Series(_REDIS, local.redis_per_s),
    ]


def _encrypted_series(found: Selection) -> list[Series]:
    result = found.ciphers
    return [
        Series(_TCP1, result.tcp1_gbps, 1),
        Series(_RR, result.rr_per_s),
        Series(_CRR, result.crr_per_s),
        Series(_REDIS, result.redis_per_s),
        Series(_UDP, result.udp64_pps),
    ]


def _caveats(found: Selection) -> dict[str, str]:
    """Return for each rival what must follow its name wherever its figures stand."""
    return {
        name: " without offloads" if rival.offloads.unused() else ""
        for name, rival in found.ciphers.rivals.items()
    }


def _encrypted_labels(found: Selection) -> dict[str, str]:
    return _CIPHERS | {name: _RIVALS[name] + caveat for name, caveat in _caveats(found).items()}


def _paths(picture: str, labels: Mapping[str, str], columns: Sequence[Series]) -> str:
    rows = (
        [label, *(series.text(series.median(variant)) for series in columns)]
        for variant, label in labels.items()
    )
    table = _table(["Path", *(series.title for series in columns)], rows)
    return f"![Bar chart of the table below]({picture})\n\n{table}"


def _cache(found: Selection) -> str:
    measured = (
        Series("From a container to a ClusterIP Service", found.system.service_rr_per_s),
        Series("From host to host, outside the overlay", found.system.host_rr_per_s),
    )
    rows = (
        [series.title, *(series.text(series.median(name)) for name in ("weft", "uncached"))]
        for series in measured
        if series.rounds
    )
    return _table([_RR, "Flow cache", "`--no-flow-cache`"], rows)


def _loaded(found: Selection) -> str:
    """Return the round trips of all paths and rivals, idle and under load."""
    encrypted = _encrypted_labels(found)
    del encrypted["plain"]  # the same path as "sleeve"
    rows = []
    for labels, measured in (
        (_PLAIN, found.system.under_load),
        (encrypted, found.ciphers.under_load),
    ):
        for variant, label in labels.items():
            idle, loaded = (
                [us / 1000 for us in each[variant]]
                for each in (measured.idle_us, measured.loaded_us)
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


def _busy_warning(*records: Run) -> str:
    if any(each.busy_before_percent > BUSY_PERCENT for each in records):
        return " **The machine was busy with other work, so the figures are doubtful.**"
    return ""


def part_regions(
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
    if part == "wan":
        regions["wan-lines"] = _wan_lines(figures)
    commit = record.commit.replace("+", " with uncommitted changes")
    regions[part] += (
        f"\n\n`python -m bench {part}` on {record.began:%Y-%m-%d},"
        f" Weftnet {record.version} (commit {commit}).{_busy_warning(record)}\n{_machine(record)}"
    )
    return regions


def _settings(found: Selection) -> str:
    settings = found.system.settings
    rounds = len(found.system.tcp1_gbps["weft"]), len(found.ciphers.tcp1_gbps["gcm"])
    software = (
        f"Rounds: {rounds[0]} unencrypted, {rounds[1]} encrypted."
        f" MTU: {settings['container_mtu']} in the containers,"
        f" {settings['underlay_mtu']} on the underlay."
        f" Redis {settings['redis_version']}."
    )
    rivals = []
    for name, rival in found.ciphers.rivals.items():
        lengths = (
            f"{offload} {'off' if offload in rival.offloads.unused() else 'on'} ({length:,.0f})"
            for offload, length in rival.offloads.by_name().items()
        )
        rivals.append([_RIVALS[name], f"`{rival.version}`", rival.go, ", ".join(lengths)])
    head = ["Program", "Go module", "Built with", "Offloads seen (mean bytes per packet)"]
    return f"{software}\n\n{_table(head, rivals)}"


def page_regions(found: Selection) -> dict[str, str]:
    """Return the text of those regions of the performance page whose part has a result."""
    regions = {
        "machine": _machine(found.runs["system"]),
        "unencrypted": _paths(PLAIN_CHART, _PLAIN, _plain_series(found)),
        "local": _paths(LOCAL_CHART, _LOCAL, _local_series(found)),
        "cache": _cache(found),
        "loaded": _loaded(found),
        "encrypted": _paths(ENCRYPTED_CHART, _encrypted_labels(found), _encrypted_series(found)),
        "settings": _settings(found),
    }
    for part, record in found.runs.items():
        regions |= part_regions(part, found.figures[part], record, _caveats(found))
    return regions


def _headlines(
    title: str, ours: str, theirs: str, measured: Sequence[Series], shown: Sequence[str]
) -> list[list[str]]:
    """Return a title row, and rows of two variants: the series ``shown``, and the weakest."""
    ratios = {series.title: series.median(ours) / series.median(theirs) for series in measured}
    weakest = min(ratios, key=ratios.__getitem__)
    rows = (
        [
            series.title,
            *(series.text(series.median(variant)) for variant in (ours, theirs)),
            f"{ratios[series.title]:.2f}" + (", the weakest" if series.title == weakest else ""),
        ]
        for series in measured
        if series.title in (*shown, weakest)
    )
    return [[f"**{title}**", "", "", ""], *rows]


def readme_results(found: Selection) -> str:
    """Return the README's table: next to wireguard-go, then next to kernel VXLAN."""
    title = f"Encrypted (default), next to {_encrypted_labels(found)['wireguard_go']}"
    rows = _headlines(title, "gcm", "wireguard_go", _encrypted_series(found), (_TCP1,))
    loaded_us = found.ciphers.under_load.loaded_us
    ours, theirs = (median(loaded_us[variant]) / 1000 for variant in ("gcm", "wireguard_go"))
    label = f"Round trip beside {LOADED_STREAMS} TCP streams, ms"
    rows.append([label, f"{ours:.1f}", f"{theirs:.1f}", f"{ours / theirs:.2f}"])
    title = "Unencrypted, next to kernel VXLAN"
    rows += _headlines(title, "weft", "vxlan", _plain_series(found), (_TCP1,))
    record = found.runs["system"]
    return (
        f"{_table(['Between two containers', 'Weftnet', 'Reference', 'Ratio'], rows)}\n\n"
        "Without the NIC's tunnel offload, the ratio of unencrypted TCP is"
        f" {found.figures['system'].values['tcp1_over_vxlan_cut']:.2f}.\n"
        f"Measured on {record.began:%Y-%m-%d} between network namespaces of one machine with"
        f" {record.cores} cores.{_busy_warning(record, found.runs['ciphers'])}"
    )


def charts(found: Selection) -> dict[str, str]:
    """Return each chart's SVG by its path relative to the page."""
    plain, encrypted = _plain_series(found)[:_PANELS], _encrypted_series(found)[:_PANELS]
    labels = _encrypted_labels(found)
    return {
        PLAIN_CHART: chart.bars("Unencrypted paths", _PLAIN, paths.MESHES, plain),
        LOCAL_CHART: chart.bars("On one host", _LOCAL, paths.MESHES, _local_series(found)),
        ENCRYPTED_CHART: chart.bars("Encrypted paths", labels, ciphers.VARIANTS, encrypted),
    }
