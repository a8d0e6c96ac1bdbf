"""The demo's output: progress on standard error, and one screen on standard output."""

from __future__ import annotations

import shutil
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column, Table
from rich.text import Text

from weftnet.lab.demo.console import literal_console
from weftnet.lab.demo.details import number, show_details
from weftnet.lab.demo.results import Findings, PairResult, Summary

_PIPE_WIDTH = 120
_COMPARISON = "The hosts joined by weft invite; the unencrypted pair ran on two more hosts."
_NEXT = {
    "demo --details": "trace a packet, kill a node, show counters",
    "demo --help": "IPv6, more hosts, relays",
    "launch --detach": "start a node on this host",
}


def print_error(text: str) -> None:
    """Print one line on standard error."""
    print(f"weft demo: {text}", file=sys.stderr)


@contextmanager
def progress(total: int, *, log_steps: bool = True) -> Iterator[Callable[[str], None]]:
    """Yield a function to call with the name of each step when it begins.

    A terminal gets a progress bar that disappears at the end. Other output gets one line per step
    if ``log_steps`` is set, and otherwise nothing.
    """
    console = literal_console(sys.stderr)
    if not console.is_terminal:
        yield lambda text: print(f"… {text}", file=sys.stderr, flush=True) if log_steps else None
        return
    columns = (
        TextColumn("{task.description:<22}", style="bold", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("", total=total)
        begun = 0

        def step(text: str) -> None:
            nonlocal begun
            bar.update(task, description=text, completed=begun)
            begun += 1

        yield step


def show(findings: Findings) -> None:
    """Print the details, if any, and then the summary, so that the summary stays on the screen."""
    console = literal_console(pipe_width=_PIPE_WIDTH)
    summary, compares = findings.summary, findings.unencrypted is not None
    if findings.details is not None:
        show_details(console, summary, findings.details)
    for part in (
        f"Built {summary.nodes} hosts in network namespaces, each with a node and a container.",
        _network(summary),
        "",
        _containers_table(summary),
        Text("All containers reach each other by address and by name.", "bold green")
        if findings.ok
        else Text("Some tests between the containers failed; see the errors above.", "bold red"),
        "",
        _speed_table(findings),
        *([_COMPARISON] if compares else []),
        "All nodes, containers and iperf3 shared this machine's cores.",
        "",
        "Everything is removed again. Try next:",
        *(f"  {_command()} {words:<17}{purpose}" for words, purpose in _NEXT.items()),
    ):
        console.print(part)


def _network(summary: Summary) -> str:
    links = [link for link in summary.connections if link.overlay]
    ciphers = "/".join(sorted({link.cipher for link in links}))
    overlays = "/".join(sorted({link.overlay for link in links}))
    facts = (
        summary.topology,
        "only IPv6" if summary.ipv6 else "IPv4",
        f"encrypted ({ciphers})" if summary.encrypted else "not encrypted",
        f"overlay {overlays or 'down'}",
        f"MTU {min(pair.mtu for pair in summary.pairs)}",
    )
    return f"Network: {', '.join(facts)}."


def _table(left: Iterable[str], right: Iterable[str]) -> Table:
    figures = (Column(heading, justify="right") for heading in right)
    return Table(*left, *figures, box=None, pad_edge=False)


def _containers_table(summary: Summary) -> Table:
    table = _table(("Container", "host", "address"), ("reaches by address", "by name"))
    for each in summary.containers:
        pairs = [pair for pair in summary.pairs if pair.from_ == each.name]
        by_address = _count([pair.ok for pair in pairs])
        by_name = _count([pair.by_name for pair in pairs])
        table.add_row(each.dns_name, each.node, each.address, by_address, by_name)
    return table


def _count(passed: list[bool]) -> Text:
    return Text(f"{sum(passed)} of {len(passed)}", "green" if all(passed) else "bold red")


def _speed_table(findings: Findings) -> Table:
    table = _table(("Speed",), ("ping ms", "TCP Gbit/s", "UDP Gbit/s"))
    summary, raw = findings.summary, findings.summary.raw
    pairs = [pair for pair in summary.pairs if pair.ok]
    overlays = {link.overlay for link in summary.connections if link.overlay}
    kind = "encrypted" if summary.encrypted else "unencrypted"
    forwarder = "kernel" if overlays == {"fastdp"} else "router"
    table.add_row(f"{kind} ({forwarder}), median of {len(pairs)} pairs", *_medians(pairs))
    if findings.unencrypted is not None:
        table.add_row("unencrypted (kernel), one pair", *_medians([findings.unencrypted]))
    figures = number(raw.ping_ms, 3), number(raw.tcp_gbps, 2), number(raw.udp_gbps, 2)
    table.add_row("raw veth, no overlay", *figures)
    return table


def _medians(pairs: list[PairResult]) -> tuple[str, str, str]:
    return (
        number(_median(pair.ping_ms for pair in pairs), 3),
        number(_median(pair.tcp_gbps for pair in pairs), 2),
        number(_median(pair.udp_gbps for pair in pairs), 2),
    )


def _median(values: Iterable[float | None]) -> float | None:
    measured = [value for value in values if value is not None]
    return statistics.median(measured) if measured else None


def _command() -> str:
    """Return the command by which the user runs ``weft``; after ``make demo`` it is not in PATH."""
    program = Path(sys.executable).with_name("weft")
    if shutil.which("weft") is None and program.is_relative_to(Path.cwd()):
        return str(program.relative_to(Path.cwd()))
    return "weft"
