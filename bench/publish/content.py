"""Functions that turn the result of one measurement into published text and charts. Sans-IO."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from bench.environment import BUSY_PERCENT, Run
from bench.figures import Chart, Figures, Table
from bench.publish.chart import bars
from bench.system.load import LOADED_STREAMS

#: The start of a line that names the machine of a run.
MACHINE: Final = "Machine: "


@dataclass(slots=True)
class Content:
    """What is published: the regions of both pages by name, and each chart's SVG by its path."""

    page: dict[str, str] = field(default_factory=dict)
    readme: dict[str, str] = field(default_factory=dict)
    charts: dict[str, str] = field(default_factory=dict)

    def add(self, name: str, figures: Figures, record: Run) -> None:
        """Add all that is published of a measurement. No region has the results of two of them."""
        for region, chart in figures.charts.items():
            path = f"benchmarks/{region}.svg"  # relative to the page
            self.charts[path] = bars(chart)
            picture = f"![Bar chart of the table below]({path})"
            self.page[region] = f"{picture}\n\n{_markdown(chart.table())}"
        for region, table in (figures.tables | _figure_tables(name, figures)).items():
            self.page[region] = _markdown(table)
        commit = record.commit.replace("+", " with uncommitted changes")
        self.page[name] += (
            f"\n\n`python -m bench {name}` on {record.began:%Y-%m-%d}, Weftnet {record.version}"
            f" (commit {commit}).{_busy_warning(record)}\n{_machine(record)}"
        )
        if name == "paths":
            self.page["machine"] = _machine(record)
            self.readme["unencrypted"] = f"{_unencrypted(figures)}\n{_measured_on(record)}"
        elif name == "tunnels":
            self.readme["encrypted"] = f"{_encrypted(figures)}\n\n{_measured_on(record)}"


def _markdown(table: Table) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (table.head, *table.rows)]
    lines.insert(1, "|---" * len(table.head) + "|")
    return "\n\n".join(filter(None, (table.lead, "\n".join(lines) if table.head else "")))


def _figure_tables(name: str, figures: Figures) -> dict[str, Table]:
    rows: dict[str, list[list[str]]] = {name: []}
    for key, figure in figures.by_key.items():
        if figure.text:
            row = [figure.text, figure.format(figure.value), figure.spread(), f"`{key}`"]
            rows.setdefault(figure.region or name, []).append(row)
    head = ["Figure", "Measured", "Single rounds", "Key"]
    return {region: Table(head, each) for region, each in rows.items()}


def _machine(record: Run) -> str:
    kernel = record.kernel.partition("-")[0]
    return f"{MACHINE}{record.cpu}, {record.cores} cores, Linux {kernel}, Python {record.python}."


def _busy_warning(record: Run) -> str:
    if record.busy_before_percent > BUSY_PERCENT:
        return " **The machine was busy with other work, so the figures are doubtful.**"
    return ""


def _measured_on(record: Run) -> str:
    return (
        f"Measured on {record.began:%Y-%m-%d} between network namespaces of one machine"
        f" ({record.cpu}, {record.cores} cores).{_busy_warning(record)}"
    )


def _headlines(chart: Chart, ours: str, theirs: str) -> list[list[str]]:
    """Return the README's rows for two variants: the chart's first series, and its weakest."""
    ratios = {each.title: each.median(ours) / each.median(theirs) for each in chart.series}
    weakest = min(ratios, key=ratios.__getitem__)
    return [
        [
            series.title,
            *(series.text(series.median(variant)) for variant in (ours, theirs)),
            f"{ratios[series.title]:.2f}" + (", the weakest" if series.title == weakest else ""),
        ]
        for series in chart.series
        if series.title in (chart.series[0].title, weakest)
    ]


def _unencrypted(figures: Figures) -> str:
    rows = _headlines(figures.charts["unencrypted"], "weft", "vxlan")
    table = _markdown(Table(["Unencrypted", "Weftnet", "Kernel VXLAN", "Ratio"], rows))
    cut = figures["tcp1_over_vxlan_cut"].value
    return f"{table}\n\nWithout the NIC's tunnel offload, the ratio for TCP is {cut:.2f}."


def _encrypted(figures: Figures) -> str:
    chart, variants = figures.charts["encrypted"], ("gcm", "wireguard_go")
    rows = _headlines(chart, *variants)
    ours, theirs = (figures[f"cipher_{each}_loaded_rtt_us"].value / 1000 for each in variants)
    label = f"Round-trip time during {LOADED_STREAMS} TCP streams, ms (**lower is better**)"
    rows.append([label, f"{ours:.1f}", f"{theirs:.1f}", f"{ours / theirs:.2f}"])
    head = ["Encrypted (default)", "Weftnet", chart.labels["wireguard_go"], "Ratio"]
    return _markdown(Table(head, rows))
