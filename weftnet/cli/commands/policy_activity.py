"""Implements ``weft policy list`` and ``watch``, which show what policies allow and deny."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.options.common import DEFAULT_HTTP_ADDR

commands = typer.Typer()

_LIST = """
List the network policies. For each, shows how many connections it has allowed and how many packets
it has dropped on this host. If audit mode has let packets pass, a third column counts them.

Examples:
  weft policy list
  weft policy list --json | jq '.[] | select(.Problem != "")'
"""

_WATCH = """
Show the denied connections of all nodes as they happen, with the reason. Runs until Ctrl-C.

Recent denials are shown first. A connection that audit mode lets pass is shown as "would be
denied". Nodes that do not respond are named on standard error. The values of --namespace and --pod
may have the wildcards * and ?.

Examples:
  weft policy watch
  weft policy watch --namespace shop --pod 'web-*'
  weft policy watch --json | jq .Reason
"""


@commands.command("list", help=_LIST)
def list_policies(
    *, as_json: opt.AsJson = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR
) -> None:
    """List the network policies."""
    response = client.check(client.get(http_addr, "/policy", client.JSON))
    if as_json:
        sys.stdout.write(f"{response.text}\n")
        return
    policies = response.json()
    columns = {"Accepted": "ALLOWED", "Denied": "STOPPED"}
    if any(each.get("Audited") for each in policies):
        columns["Audited"] = "WOULD-STOP"
    rows = [(list(columns.values()), "POLICY")]
    for each in policies:
        problem = f"  (not understood: {each['Problem']})" if each["Problem"] else ""
        rows.append(([str(each[key]) for key in columns], f"{each['Policy']}{problem}"))
    widths = [max(len(counts[at]) for counts, _ in rows) for at in range(len(columns))]
    for counts, name in rows:
        print(*map(str.rjust, counts, widths, strict=False), name, sep="  ")


@commands.command(help=_WATCH)
def watch(
    *,
    namespace: Annotated[
        str,
        typer.Option(
            "--namespace",
            "-n",
            metavar="NAME",
            show_default=False,
            help="Only connections from or to pods of this namespace.",
        ),
    ] = "",
    pod: Annotated[
        str,
        typer.Option(
            "--pod",
            metavar="[NAMESPACE/]NAME",
            show_default=False,
            help="Only connections from or to this pod.",
        ),
    ] = "",
    local: Annotated[bool, typer.Option("--local", help="Only this node's denials.")] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Show denied connections as they happen."""
    from weftnet.api.views.printable import json_text, printable
    from weftnet.cli.denials import of_cluster, of_node

    within, _, name = pod.rpartition("/")
    if within and namespace and within != namespace:
        raise ConfigError(f"--pod: {pod} is not in the namespace {namespace}")
    for denial in of_node(http_addr) if local else of_cluster(http_addr):
        if denial.involves(within or namespace, name):
            print(json_text(denial) if as_json else printable(denial.text()), flush=True)
