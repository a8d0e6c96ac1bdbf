"""Implements ``weft demo``, which replaces its process with :mod:`weftnet.lab.demo`."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from weftnet.cli import options as opt
from weftnet.cli.processes import replace_process
from weftnet.options.common import TOPOLOGIES

app = typer.Typer()

_DEMO = """
Run a temporary network on this machine, and measure it. Nodes in network namespaces join by
tokens, and their containers send real, encrypted traffic. The output shows whether the containers
reach each other by address and by name, and how fast. Two more hosts then measure unencrypted
traffic. Everything is removed afterwards. Needs root.

Examples:
  weft demo
  weft demo --details
  weft demo --nodes 5 --topology line --no-password
"""


@app.command(help=_DEMO)
def demo(
    *,
    nodes: Annotated[int, typer.Option("--nodes", metavar="N", help="Number of nodes.")] = 3,
    topology: Annotated[
        str,
        typer.Option(
            "--topology",
            metavar="|".join(TOPOLOGIES),
            help="mesh connects all nodes directly; in a line or ring, the nodes in between relay.",
            autocompletion=lambda: list(TOPOLOGIES),
        ),
    ] = "mesh",
    seconds: Annotated[
        int, typer.Option("--seconds", metavar="S", help="Duration of each test.")
    ] = 1,
    encrypted: Annotated[
        bool, typer.Option("--encrypted", help="Encrypt by a shared password, not by host keys.")
    ] = False,
    no_password: Annotated[
        bool, typer.Option("--no-password", help="Do not encrypt, so that the kernel forwards.")
    ] = False,
    ipv6: Annotated[
        bool, typer.Option("--ipv6", help="Use only IPv6, in containers and between hosts.")
    ] = False,
    details: Annotated[
        bool,
        typer.Option(
            "--details",
            help="Also show every pair and connection, the reclaiming of a dead node's addresses, "
            "a packet trace with hex dumps, and the counters.",
        ),
    ] = False,
    as_json: opt.AsJson = False,
) -> None:
    """Run a temporary network on this machine."""
    from weftnet.cli.launch.host_checks import check_kernel

    check_kernel()
    given = {"--encrypted": encrypted, "--ipv6": ipv6, "--details": details, "--json": as_json}
    given["--no-password"] = no_password
    flags = [flag for flag, is_given in given.items() if is_given]
    argv = [sys.executable, "-P", "-m", "weftnet.lab.demo", f"--nodes={nodes}"]
    replace_process([*argv, f"--topology={topology}", f"--seconds={seconds}", *flags])
