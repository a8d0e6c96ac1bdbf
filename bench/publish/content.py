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
from bench.system import ciphers, paths
from bench.system.load import LOADED_STREAMS, UDP_PAYLOAD_BYTES
from bench.targets import GOALS

#: The charts, relative to the page.
CLEAR_CHART: Final = "benchmarks/clear.svg"
LOCAL_CHART: Final = "benchmarks/local.svg"
ENCRYPTED_CHART: Final = "benchmarks/encrypted.svg"

_CLEAR: Final = {
    "raw": "bridges, no overlay",
    "vxlan": "kernel VXLAN",
    "weft": "Weftnet, default",
    "uncached": "Weftnet, no flow cache",
    "sleeve": "Weftnet, workers",
    "pipeline": "Weftnet, anyio pipeline",
}
_LOCAL: Final = {"bridge": "plain bridge"} | {name: _CLEAR[name] for name in paths.CACHE_VARIANTS}
_CIPHERS: Final = {
    "plain": "Weftnet, workers, unencrypted",
    "gcm": "Weftnet, AES-256-GCM",
    "secretbox": "Weftnet, secretbox",
}
_RIVALS: Final = {"wireguard_go": "wireguard-go", "nebula": "Nebula"}
_TCP1: Final = "TCP, 1 stream, Gbit/s"
_RR: Final = "Requests/s"
_CRR: Final = "New connections/s"
_REDIS: Final = "Redis, requests/s"
_UDP_OF: Final = "UDP, {:,} bytes, packets/s"
_UDP: Final = _UDP_OF.format(UDP_PAYLOAD_BYTES)
_UDP_REASON: Final = (
    "Weftnet's UDP figures come from its router, not from the kernel's fast path: the router packs"
    " a flood of datagrams\ninto few large ones, while kernel VXLAN sends each one alone."
)
#: The parts with too many figures for one table: regions, and a pattern for the keys of each.
#: The first match counts. All other figures stand in the region that has the part's name.
_SUBJECTS: Final = {
    "system": {
        "latency": r"^rtt_|^loss",
        "vxlan-ratios": r"_over_vxlan",
        "cache-ratios": r"_over_un(cached|hooked)",
        "local-ratios": r"^local_",
    },
    "ciphers": {"cipher-cost": r"_over_plain", "loaded-ratios": r"_loaded_"},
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


def _clear_series(found: Selection) -> list[Series]:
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
    return _table([_RR, "Default", "`--no-flow-cache`"], rows)


def _loaded(found: Selection) -> str:
    """Return the round trips of all paths and rivals, idle and under load."""
    encrypted = _encrypted_labels(found)
    del encrypted["plain"]  # the same path as "sleeve"
    rows = []
    for labels, measured in (
        (_CLEAR, found.system.under_load),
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
    return f"{record.cpu}, {record.cores} cores, Linux {record.kernel}"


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
        f"\n\n`python -m bench {part}` on {record.began:%Y-%m-%d}: {_machine(record)},"
        f" {record.busy_before_percent:.0f} % busy before.\n"
        f"Weftnet {record.version} (commit {commit}), Python {record.python}."
        f"{_busy_warning(record)}"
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
        "clear": _paths(CLEAR_CHART, _CLEAR, _clear_series(found)) + f"\n\n{_UDP_REASON}",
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
    head: Sequence[str], ours: str, theirs: str, measured: Sequence[Series], titles: Sequence[str]
) -> str:
    """Return a table of two variants: the series with these titles, and always the weakest."""
    ratios = {series.title: series.median(ours) / series.median(theirs) for series in measured}
    weakest = min(ratios, key=ratios.__getitem__)
    rows = (
        [
            series.title,
            *(series.text(series.median(variant)) for variant in (ours, theirs)),
            f"{ratios[series.title]:.2f}" + (", the weakest" if series.title == weakest else ""),
        ]
        for series in measured
        if series.title in (*titles, weakest)
    )
    return _table([*head, "Ratio"], rows)


def readme_regions(found: Selection) -> dict[str, str]:
    """Return the README's rows next to kernel VXLAN and wireguard-go, and its figure of IPv6."""
    head = ["Between two containers, unencrypted", "Weftnet", "Kernel VXLAN"]
    plain = _headlines(head, "weft", "vxlan", _clear_series(found), (_TCP1, _RR, _CRR, _UDP))
    head = ["Encrypted", "Weftnet", _encrypted_labels(found)["wireguard_go"]]
    encrypted = _headlines(head, "gcm", "wireguard_go", _encrypted_series(found), (_TCP1,))
    record = found.runs["system"]
    run = (
        f"Measured with IPv4 on {record.began:%Y-%m-%d}, between network namespaces of one machine:"
        f" {_machine(record)}. More cores were not measured."
        f"{_busy_warning(record, found.runs['ciphers'])}"
    )
    without_offload = (
        "Where the NIC has no tunnel offload, TCP is level with kernel VXLAN, not ahead:"
        f" {found.figures['system'].values['tcp1_over_vxlan_cut']:.2f} of its throughput."
    )
    loaded = found.ciphers.under_load.loaded_us
    under_load = (
        f"Next to {LOADED_STREAMS} encrypted TCP streams, a round trip takes"
        f" {median(loaded['gcm']) / 1000:.1f} ms;"
        f" with wireguard-go {median(loaded['wireguard_go']) / 1000:.1f} ms."
    )
    paragraphs = (plain, f"{without_offload}\n{_UDP_REASON}", encrypted, under_load, run)
    regions = {"results": "\n\n".join(paragraphs)}
    if "families" in found.runs:
        values = found.figures["families"].values
        regions["ipv6"] = (
            f"With IPv6, one unencrypted TCP stream has {values['all6_over_vxlan6']:.2f} times the"
            " throughput of kernel VXLAN over IPv6"
            " ([measured separately](docs/benchmarks.md#ipv6))."
            f"{_busy_warning(found.runs['families'])}"
        )
    return regions


def charts(found: Selection) -> dict[str, str]:
    """Return each chart's SVG by its path relative to the page."""
    clear, encrypted = _clear_series(found)[:_PANELS], _encrypted_series(found)[:_PANELS]
    labels = _encrypted_labels(found)
    return {
        CLEAR_CHART: chart.bars("Unencrypted paths", _CLEAR, paths.MESHES, clear),
        LOCAL_CHART: chart.bars("On one host", _LOCAL, paths.MESHES, _local_series(found)),
        ENCRYPTED_CHART: chart.bars("Encrypted paths", labels, ciphers.VARIANTS, encrypted),
    }
