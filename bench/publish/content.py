"""The published text and charts, made from a selection of results; no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from bench.environment import BUSY_PERCENT, Run
from bench.parts import PARTS
from bench.publish import chart
from bench.publish.chart import Series
from bench.publish.selection import Selection
from bench.system import ciphers, paths
from bench.system.load import UDP_PAYLOAD_BYTES
from bench.targets import GOALS

#: The charts, relative to the page.
CLEAR_CHART: Final = "benchmarks/clear.svg"
LOCAL_CHART: Final = "benchmarks/local.svg"
ENCRYPTED_CHART: Final = "benchmarks/encrypted.svg"

_CLEAR: Final = {
    "raw": "bridges, no overlay",
    "vxlan": "kernel VXLAN",
    "weft": "Weftnet, fast path (default)",
    "uncached": "Weftnet, no flow cache",
    "sleeve": "Weftnet, C threads",
    "pipeline": "Weftnet, anyio pipeline",
}
_LOCAL: Final = {"bridge": "plain bridge"} | {name: _CLEAR[name] for name in paths.CACHE_VARIANTS}
_CIPHERS: Final = {
    "plain": "Weftnet, C threads, in clear",
    "gcm": "Weftnet, AES-256-GCM",
    "secretbox": "Weftnet, secretbox",
}
_RIVALS: Final = {"wireguard_go": "wireguard-go", "nebula": "Nebula"}
_TCP1: Final = "TCP, 1 stream, Gbit/s"
_RR: Final = "Requests/s"
_CRR: Final = "New connections/s"
_REDIS: Final = "Redis, requests/s"
_UDP: Final = f"UDP, {UDP_PAYLOAD_BYTES} bytes, packets/s"
_UDP_REASON: Final = (
    "Weftnet's UDP figure comes from its router, not from the kernel's fast path: it packs a flood"
    " of small datagrams into few large ones."
)
#: The first series of a table are also in its chart.
_PANELS: Final = 4


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
        + [f"| {' | '.join(row)} |" for row in rows]
    )


def _clear_series(found: Selection) -> list[Series]:
    system = found.system
    small = {variant: by_size[UDP_PAYLOAD_BYTES] for variant, by_size in system.udp_pps.items()}
    return [
        Series(_TCP1, system.tcp1_gbps, 1),
        Series(_RR, system.rr_per_s),
        Series(_CRR, system.crr_per_s),
        Series(_REDIS, system.redis_per_s),
        Series("TCP, 4 streams, Gbit/s", system.tcp4_gbps, 1),
        Series(_UDP, small),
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


def _next_to(other: str, measured: Iterable[Series]) -> list[list[str]]:
    """Return a row for each series: the default's median, that of ``other``, and their ratio."""
    rows = []
    for series in measured:
        ours, theirs = series.median("weft"), series.median(other)
        rows.append([series.title, series.text(ours), series.text(theirs), f"{ours / theirs:.2f}"])
    return rows


def _cache(found: Selection) -> str:
    measured = (
        Series("From container to container", found.system.rr_per_s),
        Series("From a container to a ClusterIP Service", found.system.service_rr_per_s),
        Series("From host to host, outside the overlay", found.system.host_rr_per_s),
    )
    rows = _next_to("uncached", (series for series in measured if series.rounds))
    return _table([_RR, "Default", "`--no-flow-cache`", "Ratio"], rows)


def _figures(found: Selection) -> str:
    rows = []
    for goal in GOALS:
        if (value := found.figures.values.get(goal.key)) is not None:
            ends = found.figures.spread.get(goal.key, ())
            spread = " to ".join(f"{end:,.{goal.digits}f}" for end in ends)
            label = goal.label + _caveats(found).get(goal.key.partition("_over_")[2], "")
            rows.append([label, goal.text(value), spread, f"`{goal.key}`"])
    table = _table(["Figure", "Measured", "Single rounds", "Key in `summary.json`"], rows)
    absent = ", ".join(f"`{name}`" for name in PARTS if name not in found.runs)
    return f"{table}\n\nParts that are not in this run: {absent}." if absent else table


def _commit(record: Run) -> str:
    changed = " with uncommitted changes" if record.commit.endswith("+") else ""
    return f"commit {record.commit.removesuffix('+')}{changed}"


def _machine(found: Selection) -> str:
    """Return a sentence on machine and date, and a warning if other work disturbed a part."""
    record = found.run
    text = (
        f"Measured on {record.began:%Y-%m-%d} between network namespaces of one machine:"
        f" {record.cpu}, {record.cores} cores, Linux {record.kernel}."
    )
    if any(each.busy_before_percent > BUSY_PERCENT for each in found.runs.values()):
        text += " **The machine was busy with other work, so the figures are doubtful.**"
    return text


def _run(found: Selection) -> str:
    record, settings = found.run, found.system.settings
    rounds = len(found.system.tcp1_gbps["weft"]), len(found.ciphers.tcp1_gbps["gcm"])
    software = (
        f"Weftnet {record.version} ({_commit(record)}) on Python {record.python}."
        f" Rounds: {rounds[0]} in clear, {rounds[1]} encrypted."
        f" MTU: {settings['container_mtu']} in the containers,"
        f" {settings['underlay_mtu']} on the underlay."
        f" Redis {settings['redis_version']}."
    )
    parts = _table(
        ["Part", "Began (UTC)", "Machine busy before"],
        (
            [f"`{name}`", f"{each.began:%Y-%m-%d %H:%M}", f"{each.busy_before_percent:.0f} %"]
            for name, each in found.runs.items()
        ),
    )
    rivals = []
    for name, rival in found.ciphers.rivals.items():
        lengths = (
            f"{offload} {'off' if offload in rival.offloads.unused() else 'on'} ({length:,.0f})"
            for offload, length in rival.offloads.by_name().items()
        )
        rivals.append([_RIVALS[name], f"`{rival.version}`", rival.go, ", ".join(lengths)])
    head = ["Program", "Go module", "Built with", "Offloads seen (mean bytes per packet)"]
    return f"{software}\n\n{parts}\n\n{_table(head, rivals)}"


def page_regions(found: Selection) -> dict[str, str]:
    """Return the text of each marked region of the performance page."""
    return {
        "machine": _machine(found),
        "clear": _paths(CLEAR_CHART, _CLEAR, _clear_series(found)) + f"\n\n{_UDP_REASON}",
        "local": _paths(LOCAL_CHART, _LOCAL, _local_series(found)),
        "cache": _cache(found),
        "encrypted": _paths(ENCRYPTED_CHART, _encrypted_labels(found), _encrypted_series(found)),
        "figures": _figures(found),
        "run": _run(found),
    }


def readme_regions(found: Selection) -> dict[str, str]:
    """Return the README's rows next to kernel VXLAN."""
    rows = _next_to("vxlan", _clear_series(found))
    table = _table(["Between two containers, in clear", "Weftnet", "Kernel VXLAN", "Ratio"], rows)
    link = "[All results, also encrypted and next to wireguard-go and Nebula](docs/benchmarks.md)."
    notes = f"{_UDP_REASON}\nAll rows are for IPv4."
    if (ipv6 := found.figures.values.get("tcp6_over_tcp4")) is not None:
        notes += f" By IPv6, one TCP stream has {ipv6:.2f} of that throughput."
    return {"results": f"{table}\n\n{notes}\n\n{_machine(found)}\n{link}"}


def charts(found: Selection) -> dict[str, str]:
    """Return each chart's SVG by its path relative to the page."""
    clear, encrypted = _clear_series(found)[:_PANELS], _encrypted_series(found)[:_PANELS]
    labels = _encrypted_labels(found)
    return {
        CLEAR_CHART: chart.bars("Paths in clear", _CLEAR, paths.MESHES, clear),
        LOCAL_CHART: chart.bars("On one host", _LOCAL, paths.MESHES, _local_series(found)),
        ENCRYPTED_CHART: chart.bars("Encrypted paths", labels, ciphers.VARIANTS, encrypted),
    }
