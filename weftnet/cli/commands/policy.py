"""Implements ``weft policy explain`` and ``weft policy matrix``.

Both queries work on manifest files, or on the cluster of a running node. The subcommands ``list``
and ``watch`` are in :mod:`weftnet.cli.commands.policy_activity`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import options as opt
from weftnet.cli.commands import policy_activity
from weftnet.cli.terminal import notify
from weftnet.options.common import DEFAULT_HTTP_ADDR, DEFAULT_RANGE

EXIT_DENIED: Final = 1
EXIT_UNEXPECTED: Final = 1
EXIT_DEPENDS: Final = 3
#: Words that people type between source and destination. ``explain`` ignores them.
_ARROWS: Final = ("→", "->", "to")
_FILES: Final = "Files"

policy = typer.Typer(
    name="policy",
    help="Show what network policies allow and deny, and why.",
    no_args_is_help=True,
)
app = typer.Typer()
app.add_typer(policy)
policy.add_typer(policy_activity.commands)

_EXPLAIN = """
Explain whether a connection is allowed, and by which rule. With one pod only, list the policies
that apply to it.

POD is NAMESPACE/NAME of a pod, workload or Service, NAMESPACE/LABEL=VALUE for the pods with that
label, or an address. The destination may be a domain name. Without PORT, the allowed ports are
listed. With --file no cluster is needed. Exits with 1 if the connection is denied, and with 2 on an
error. Exits with 3 if the result depends on which pod, address or IP family is meant.

Examples:
  weft policy explain shop/web shop/db 5432
  weft policy explain shop/web 192.0.2.10 443/tcp
  weft policy explain shop/db
  weft policy explain --file policies.yaml shop/app=web shop/app=db 5432
  weft policy explain -f manifests/ -n shop --expect denied web db
"""

_MATRIX = """
Show which workloads may reach each other, or which connections a change would allow and deny.

Each row is a workload. More than 50 workloads are summarised by namespace. With NAMESPACE, all
other namespaces share one row. With --file no cluster is needed. Exits with 2 on an error.

Examples:
  weft policy matrix shop
  weft policy matrix --file manifests/ --svg > matrix.svg
  weft policy matrix --change new-policy.yaml
"""


class Expected(StrEnum):
    """The values of ``--expect``."""

    ALLOWED = "allowed"
    DENIED = "denied"


class By(StrEnum):
    """The values of ``--by``."""

    WORKLOAD = "workload"
    NAMESPACE = "namespace"


def _files_option(*names: str, text: str, metavar: str | None = None) -> object:
    return typer.Option(*names, help=text, metavar=metavar, rich_help_panel=_FILES)


_File = Annotated[
    list[str] | None,
    _files_option(
        "--file",
        "-f",
        metavar="FILE",
        text="Manifests to use instead of the node's cluster: a file, directory or URL, or - for "
        "standard input. Repeatable.",
    ),
]
_Recursive = Annotated[bool, _files_option("--recursive", "-R", text="Read subdirectories, too.")]
_Namespace = Annotated[
    str,
    typer.Option(
        "--namespace",
        "-n",
        metavar="NAME",
        show_default="default",
        help="Namespace for manifests and POD arguments that specify none.",
    ),
]
_Range = Annotated[
    str,
    _files_option(
        "--ipalloc-range",
        metavar="CIDR",
        text=f"With --file: the pods' address range, if it is not {DEFAULT_RANGE}.",
    ),
]
_Range6 = Annotated[
    str,
    _files_option(
        "--ipalloc-range6", metavar="PREFIX", text="With --file: the pods' IPv6 prefix, if any."
    ),
]
_Families = Annotated[
    str,
    _files_option(
        "--ip-families",
        metavar="ipv4|ipv6|both",
        text="With --ipalloc-range6: the families that pods get, if not both.",
    ),
]
_Audit = Annotated[
    bool, _files_option("--policy-audit", text="With --file: assume a cluster in audit mode.")
]


@policy.command(help=_EXPLAIN)
def explain(
    pod: Annotated[str, typer.Argument(metavar="POD", show_default=False)],
    more: Annotated[
        list[str] | None, typer.Argument(metavar="[POD|ADDRESS] [PORT]", show_default=False)
    ] = None,
    *,
    expect: Annotated[
        Expected | None,
        typer.Option(
            "--expect",
            metavar="allowed|denied",
            help="Exit with 0 if the result is this one for every pod, address and family meant; "
            "otherwise exit with 1.",
        ),
    ] = None,
    namespace: _Namespace = "",
    file: _File = None,
    recursive: _Recursive = False,
    ipalloc_range: _Range = "",
    ipalloc_range6: _Range6 = "",
    ip_families: _Families = "",
    audit: _Audit = False,
    own_node: Annotated[
        bool,
        _files_option(
            "--policy-own-node",
            text="With --file: assume that egress rules also apply to a pod's own node.",
        ),
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Explain whether and why a connection is allowed."""
    from weftnet.cli.policy_sources import Sources
    from weftnet.policy.queries.explanation import Outcome

    sources = Sources(
        http_addr,
        file or [],
        recursive,
        namespace,
        ipalloc_range,
        audit,
        own_node,
        ipalloc_range6,
        ip_families,
    )
    words = sources.take_files([pod, *(word for word in more or () if word not in _ARROWS)])
    if len(words) > 3:
        raise ConfigError(f"explain: unexpected {words[3]!r}; give source, destination and port")
    if not words or not all(words):
        raise ConfigError(
            "explain: a pod or port is missing or empty; see 'weft policy explain -h'"
        )
    if expect and len(words) < 2:
        raise ConfigError("--expect: it is about a connection; give source and destination")
    result = sources.explain(*words)
    if as_json:
        _print_json(result)
    else:
        _print(result.lines())
    if expect is None:
        if not result.allowed:
            raise typer.Exit(EXIT_DEPENDS if result.outcome is Outcome.DEPENDS else EXIT_DENIED)
    elif result.outcome.value != expect.value:
        sys.stdout.flush()
        notify(f"--expect {expect}: the result is '{result.result}'")
        raise typer.Exit(EXIT_UNEXPECTED)


@policy.command(help=_MATRIX)
def matrix(
    namespaces: Annotated[
        list[str] | None, typer.Argument(metavar="[NAMESPACE]...", show_default=False)
    ] = None,
    *,
    by: Annotated[
        By | None, typer.Option("--by", metavar="workload|namespace", help="What a row stands for.")
    ] = None,
    change: Annotated[
        list[str] | None,
        typer.Option(
            "--change",
            metavar="FILE",
            help="Show which connections these manifests would newly allow or deny. Repeatable.",
        ),
    ] = None,
    prune: Annotated[
        bool,
        typer.Option(
            "--prune",
            help="With --change: assume that policies missing from those manifests are deleted.",
        ),
    ] = False,
    exit_code: Annotated[
        bool, typer.Option("--exit-code", help="With --change: exit with 1 if anything changes.")
    ] = False,
    namespace: _Namespace = "",
    file: _File = None,
    recursive: _Recursive = False,
    ipalloc_range: _Range = "",
    ipalloc_range6: _Range6 = "",
    ip_families: _Families = "",
    audit: _Audit = False,
    as_json: opt.AsJson = False,
    as_svg: Annotated[bool, typer.Option("--svg", help="Print a picture as SVG.")] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Show who may reach whom."""
    from weftnet.cli.policy_sources import Sources
    from weftnet.policy.queries import grid
    from weftnet.policy.queries.matrix import Changes, Grouping, Matrix, find_changes, find_matrix

    if as_svg and as_json:
        raise ConfigError("--svg: cannot be combined with --json")
    if (prune or exit_code) and not change:
        raise ConfigError(f"{'--prune' if prune else '--exit-code'}: it needs --change")
    sources = Sources(
        http_addr,
        file or [],
        recursive,
        namespace,
        ipalloc_range,
        audit,
        False,
        ipalloc_range6,
        ip_families,
    )
    chosen = sources.take_files(namespaces or [], change)
    grouping = None if by is None else Grouping(by)
    result: Matrix | Changes
    if change:
        result = find_changes(*sources.changed(change, prune=prune), chosen, grouping)
    else:
        result = find_matrix(sources.cluster(), chosen, grouping)
    if as_json:
        _print_json(result)
    elif as_svg:
        print(grid.picture(result))
    else:
        _print(grid.table(result))
    if exit_code and result.groups:
        raise typer.Exit(EXIT_UNEXPECTED)


def _print(lines: Iterable[str]) -> None:
    from weftnet.api.views.printable import printable

    sys.stdout.writelines(f"{printable(line)}\n" for line in lines)


def _print_json(result: object) -> None:
    from weftnet.api.views.printable import json_bytes

    sys.stdout.buffer.write(json_bytes(result, indent=2) + b"\n")
