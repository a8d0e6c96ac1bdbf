"""Implements ``weft doctor``, which has the node test the network, and examines the host.

Ref: docs/troubleshoot/README.md#first-steps.
"""

from __future__ import annotations

import json
import sys
from ipaddress import IPv4Network
from typing import TYPE_CHECKING, Annotated, Final

import typer

from weftnet.base.errors import OptionError
from weftnet.cli import options as opt
from weftnet.cli.terminal import highlight
from weftnet.options.common import DEFAULT_HTTP_ADDR, DEFAULT_RANGE, PROC

if TYPE_CHECKING:
    from weftnet.doctor.check import Check

EXIT_FAILED: Final = 1

app = typer.Typer()

_DOCTOR = """
Test whether the network works on this host, and print a remedy for each problem. A running node
sends test packets to its containers and to other hosts. The node's options and warnings are checked
too. Before the first launch, only the host is checked. Exits with 1 if a check fails. If another
host is down, that is only a warning.

Examples:
  weft doctor
  weft doctor --ipalloc-range 10.32.0.0/12
  weft doctor --json | jq '.[] | select(.State != "ok")'
"""


@app.command(help=_DOCTOR)
def doctor(
    bridge: opt.NodeBridge = None,
    ipalloc_range: Annotated[
        str | None,
        typer.Option(
            "--ipalloc-range",
            metavar="CIDR",
            envvar="IPALLOC_RANGE",
            show_default=f"that of the node, or {DEFAULT_RANGE}",
            help="Address range to check against the host's routes.",
        ),
    ] = None,
    ipalloc_range6: Annotated[
        str,
        typer.Option(
            "--ipalloc-range6",
            metavar="PREFIX",
            envvar="IPALLOC_RANGE6",
            show_default="that of the node",
            help="Check that the host can use this IPv6 prefix.",
        ),
    ] = "",
    ip_families: Annotated[
        str,
        typer.Option(
            "--ip-families",
            metavar="ipv4|ipv6|both",
            envvar="IP_FAMILIES",
            show_default="those of the node",
            help="Check that the host can use these IP families.",
        ),
    ] = "",
    allow_overlap: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-overlap",
            metavar="CIDR",
            help="Allow this route of the host to overlap the address range. Repeatable.",
        ),
    ] = None,
    host_root: opt.HostRoot = "",
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Check this host for problems."""
    from concurrent.futures import ThreadPoolExecutor

    from weftnet.api.http_addr import parse_http_addrs
    from weftnet.base.address_plan import parse_plan
    from weftnet.cli.commands.ranges import LastRun, last_run
    from weftnet.cli.node_checks import NodeUnderTest
    from weftnet.doctor.examination import DoctorOptions, examine
    from weftnet.host.files import HostFiles
    from weftnet.host.overlap import parse_allowed
    from weftnet.options.node import LaunchOptions

    with ThreadPoolExecutor() as threads:
        node = NodeUnderTest(http_addr, threads)
    # A missing option comes from the node's report, its launch options, or its state file.
    report, own = node.report, node.options or LaunchOptions()
    ipam, router = ((report or {}).get(key) or {} for key in ("IPAM", "Router"))
    last = last_run(own.db_prefix) if node.is_down else LastRun()
    is_named = own.bridge != LaunchOptions().bridge
    bridge = bridge or router.get("Bridge") or (not is_named and last.bridge) or own.bridge
    try:
        range_ = IPv4Network(
            ipalloc_range or ipam.get("Range") or own.ipalloc_range or last.range or DEFAULT_RANGE
        )
    except ValueError as err:
        reason = f"{err}; write a network such as {DEFAULT_RANGE}"
        raise OptionError("--ipalloc-range", reason) from err
    options = DoctorOptions(
        bridge,
        range_,
        parse_allowed((*(allow_overlap or ()), *(own.allow_overlap or ()))),
        HostFiles.of(host_root, PROC),
        node=report,
        proofs=(*node.checks(bridge), *node.option_checks),
        api=tuple(map(str, parse_http_addrs(http_addr))),
        plan=parse_plan(
            ipalloc_range6 or ipam.get("Prefix6") or own.ipalloc_range6,
            ip_families or ipam.get("IPFamilies") or own.ip_families,
        ),
        launch=own,
        is_range_in_use=ipalloc_range is None and (bool(ipam) or last.has_served),
    )
    _print(examine(options), as_json=as_json)


def _print(checks: list[Check], *, as_json: bool) -> None:
    from weftnet.api.views.printable import printable
    from weftnet.doctor.check import FAIL, OK

    if as_json:
        sys.stdout.write(json.dumps([check.record() for check in checks], indent=4) + "\n")
    else:
        # Escape the lines, because others choose the names of containers and hosts.
        for check in checks:
            print(highlight("\n".join(map(printable, check.lines()))))
        if all(check.state == OK for check in checks):
            print("all is well")
    if any(check.state == FAIL for check in checks):
        raise typer.Exit(EXIT_FAILED)
