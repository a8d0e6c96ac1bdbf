"""The results of a run in readable form: tables on the terminal, and a plot."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table as RichTable

from bench.figures import Figure, Figures, Table

_STYLES = {"aim": "bold green", "reach": "green", "missed": "bold red", "no target": "dim"}


def _marks(figure: Figure) -> list[str]:
    """Return the value to reach and the value to aim at."""
    if (target := figure.target) is None:
        return ["", ""]
    marks = (target.reach, target.aim)
    return ["" if mark is None else f"{target.sign} {figure.format(mark)}" for mark in marks]


def _targets_table(results: Sequence[Figures]) -> Table:
    rows = [
        [
            figure.text,
            figure.format(figure.value),
            figure.spread(),
            *_marks(figure),
            f"[{_STYLES[figure.verdict()]}]{figure.verdict()}",
        ]
        for figures in results
        for figure in figures.by_key.values()
        if figure.text
    ]
    return Table(["Figure", "Measured", "Single rounds", "Reach", "Aim", "Verdict"], rows)


def print_report(results: Sequence[Figures], facts: Mapping[str, object]) -> None:
    """Print the tables of each measurement, and then all figures with their targets."""
    console = Console(width=None if Console().is_terminal else 130)
    tables: list[Table] = []
    for figures in results:
        tables += (chart.table() for chart in figures.charts.values())
        tables += (*figures.tables.values(), *figures.notes)
    for table in (*tables, _targets_table(results)):
        if table.lead:
            console.print(table.lead)
        if table.rows:
            shown = RichTable(*table.head)
            for row in table.rows:
                shown.add_row(*row)
            console.print(shown)
    console.print("{cpu}, {cores} cores, kernel {kernel}, commit {commit}".format(**facts))


def plot(directory: Path, results: Sequence[Figures]) -> list[Path]:
    """Plot the throughput by frame size as SVG and PNG, if it was measured; return the files."""
    files = [directory / f"throughput_by_frame_size.{suffix}" for suffix in ("svg", "png")]
    panels = [panel for figures in results for panel in figures.curves.items()]
    if not panels:
        return []

    from matplotlib.figure import Figure as Picture

    picture = Picture(figsize=(6 * len(panels), 4.8), layout="constrained")
    for number, (title, curves) in enumerate(panels, 1):
        axis = picture.add_subplot(1, len(panels), number, title=title)
        for label, points in curves.items():
            axis.plot(*zip(*sorted(points), strict=True), marker="o", label=label)
        axis.set_xlabel("Ethernet frame, bytes")
        axis.set_ylabel("Gbit/s")
        axis.set_xscale("log", base=2)
        axis.set_yscale("log")
        axis.grid(visible=True, which="major", alpha=0.3)
        sizes = sorted({size for points in curves.values() for size, _ in points})
        axis.set_xticks(sizes, [str(size) for size in sizes])
        axis.legend(fontsize="small")
    for file in files:
        picture.savefig(file, dpi=120)
    return files
