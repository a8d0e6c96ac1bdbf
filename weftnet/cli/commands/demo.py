"""The command ``weft demo``, whose work is done by :mod:`lab.demo` in this process's place."""

from __future__ import annotations

import sys
from typing import Annotated, Final

import typer

from weftnet.cli.processes import replace_process
from weftnet.control.options import common as opt

#: The values of lab.plan, whose import would delay the help; tested.
TOPOLOGIES: Final = ("mesh", "line", "ring")

app = typer.Typer()

_DEMO = """
Show a cluster on this machine, and remove everything again. Routers in network namespaces find each
other by one address; their containers send real traffic, and the output shows how fast and by which
way. Needs root.

Examples:

  weft demo

  weft demo --nodes 5 --topology line --encrypted
"""


@app.command(help=_DEMO)
def demo(
    nodes: Annotated[int, typer.Option("--nodes", metavar="N", help="Number of hosts.")] = 3,
    topology: Annotated[
        str,
        typer.Option(
            "--topology",
            metavar="|".join(TOPOLOGIES),
            help="mesh: all are connected; line, ring: routers between them relay.",
            autocompletion=lambda: list(TOPOLOGIES),
        ),
    ] = "mesh",
    seconds: Annotated[
        int, typer.Option("--seconds", metavar="S", help="Length of each test.")
    ] = 1,
    encrypted: Annotated[
        bool, typer.Option("--encrypted", help="Encrypt, with a random password.")
    ] = False,
    as_json: opt.AsJson = False,
) -> None:
    """Show a cluster on this machine."""
    switches = [*(["--encrypted"] if encrypted else []), *(["--json"] if as_json else [])]
    argv = [sys.executable, "-P", "-m", "weftnet.lab.demo", f"--nodes={nodes}"]
    replace_process([*argv, f"--topology={topology}", f"--seconds={seconds}", *switches])
