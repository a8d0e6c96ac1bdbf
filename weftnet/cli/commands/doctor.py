"""Implements ``weft doctor``, which has the node test the network, and examines the host.

Ref: docs/troubleshoot/README.md#first-steps.
"""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Annotated, Final

import typer

from weftnet.cli import options as opt
from weftnet.cli.terminal import highlight
from weftnet.options.common import DEFAULT_HTTP_ADDR, DEFAULT_RANGE

if TYPE_CHECKING:
    from weftnet.cli.node_checks import NodeUnderTest
    from weftnet.doctor.check import Check
    from weftnet.doctor.examination import DoctorOptions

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

    from weftnet.cli.node_checks import NodeUnderTest
    from weftnet.doctor.examination import examine

    with ThreadPoolExecutor() as threads:
        node = NodeUnderTest(http_addr, threads)
        options = _settings(
            node,
            http_addr,
            bridge=bridge,
            range_=ipalloc_range,
            prefix=ipalloc_range6,
            families=ip_families,
            allowed=allow_overlap or [],
            host_root=host_root,
        )
    _print(examine(options), as_json=as_json)


def _settings(
    node: NodeUnderTest,
    http_addr: str,
    *,
    bridge: str | None,
    range_: str | None,
    prefix: str,
    families: str,
    allowed: list[str],
    host_root: str,
) -> DoctorOptions:
    """Return the doctor's options, with those filled in that the command line omits.

    A missing value is taken from the node's report, or else from the node's launch options.

    Raises:
        ConfigError: one of the command's options is invalid.
    """
    from msgspec.structs import replace

    from weftnet.api.http_addr import parse_http_addrs
    from weftnet.base.address_plan import parse_plan
    from weftnet.cli.commands.ranges import last_run
    from weftnet.doctor.examination import DoctorOptions
    from weftnet.options.node import LaunchOptions

    report, own = node.report, node.options or LaunchOptions()
    ipam = (report or {}).get("IPAM") or {}
    last = last_run(own.db_prefix) if node.is_down else None
    is_named = own.bridge != LaunchOptions().bridge
    options = DoctorOptions.of(
        bridge or node.bridge or (not is_named and last and last.bridge) or own.bridge,
        range_ or ipam.get("Range") or own.ipalloc_range or (last and last.range),
        (*allowed, *(own.allow_overlap or ())),
        host_root,
    )
    return replace(
        options,
        node=report,
        proofs=(*node.checks(options.bridge), *node.option_checks),
        launch=own,
        has_served=report is not None or (last is not None and last.has_served),
        has_own_range=range_ is None,
        api=tuple(map(str, parse_http_addrs(http_addr))),
        plan=parse_plan(
            prefix or ipam.get("Prefix6") or own.ipalloc_range6,
            families or ipam.get("IPFamilies") or own.ip_families,
        ),
    )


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
