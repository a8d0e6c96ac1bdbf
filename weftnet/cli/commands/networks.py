"""Implements ``weft ps`` and ``weft network``, whose subcommands are ls, inspect and rm.

Ref: docs/guides/networks.md, docs/reference/scripting.md#output.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from ipaddress import ip_interface
from typing import Annotated, Any, Final
from urllib.parse import quote

import typer
from typer.core import TyperGroup

from weftnet.base.errors import ConfigError
from weftnet.base.text import list_some
from weftnet.cli import client, completion
from weftnet.cli import options as opt
from weftnet.cli.container_ids import EXPOSE_ID, RUNTIME_ID, matching_ids
from weftnet.cli.terminal import is_terminal, notify, table
from weftnet.options.common import DEFAULT_HTTP_ADDR

_ID_SHOWN_LEN: Final = 12
_HOSTS_SHOWN: Final = 4

_NETWORK = """
List, inspect and remove the networks of all hosts. Create one with docker network create -d weave
--ipam-driver weave, podman network create -d weave, or weft attach --network.
"""
#: The subcommands of ``docker network`` that ``weft network`` lacks, each with a hint.
_ELSEWHERE: Final = {
    "create": "run 'docker network create -d weave --ipam-driver weave NAME' or "
    "'podman network create -d weave NAME' on each host that needs the network; "
    "'weft attach --network NAME CONTAINER' creates one too",
    "connect": "run 'docker network connect', 'podman network connect' or "
    "'weft attach --network NAME CONTAINER'",
    "disconnect": "run 'docker network disconnect', 'podman network disconnect' or "
    "'weft detach --network NAME CONTAINER'",
    "prune": "run 'docker network prune', 'podman network prune' or 'weft network rm NAME'",
    "list": "did you mean 'weft network ls'?",
    "remove": "did you mean 'weft network rm'?",
}


class _NetworkGroup(TyperGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find the subcommand. Raises ConfigError, with a hint, for one that only Docker has."""
        if args[0] in _ELSEWHERE and not ctx.resilient_parsing:
            raise ConfigError(f"No such command 'network {args[0]}'; {_ELSEWHERE[args[0]]}")
        return super().resolve_command(ctx, args)


network = typer.Typer(name="network", cls=_NetworkGroup, help=_NETWORK, no_args_is_help=True)
app = typer.Typer()
app.add_typer(network)

_PS = """
List attached containers with their MAC and IP addresses. On a terminal the list is a table, which
also has their networks and names. The entry weave:expose is the host itself. With --all-hosts, list
the containers of all hosts, with a line for each of their networks. A remark marks those that are
not ready to serve, and unused copies.

CONTAINER is a prefix of an ID in this list, or a name as for weft attach. With --all-hosts it may
also be a DNS name, such as that of a Compose service.

Examples:
  weft ps
  weft ps web1 default/web-0
  weft ps --all-hosts db
  weft ps --json | jq '.[].Addresses'
"""

_LS = """
List the networks of all hosts. The column KIND shows isolated, internal (isolated, and without
outbound access), open (not isolated by the packet filter), or conflict (see weft status).

Examples:
  weft network ls
  weft network ls --json | jq -r '.[].Name'
"""

_INSPECT = """
Show a network with its hosts and containers. Exits with 4 if no host has the network.

Examples:
  weft network inspect shop_back
  weft network inspect --json shop_back | jq '.Endpoints[].Addresses'
"""

_RM = """
Remove networks from this host. A network must have no containers here. Its subnet is freed once no
host has the network. The command names the hosts that still have it.

Examples:
  weft network rm shop_back
  weft network rm --force shop_back
"""

_Row = dict[str, Any]


@app.command(help=_PS)
def ps(
    containers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CONTAINER]...", show_default="all", autocompletion=completion.attached
        ),
    ] = None,
    *,
    all_hosts: Annotated[
        bool,
        typer.Option("--all-hosts", "-A", help="List the containers of all hosts, with networks."),
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """List all attachments."""
    if all_hosts:
        found = _call(http_addr, "GET", "/endpoints")
        rows, matching, formatted = found["Endpoints"], _matching_endpoints, _format_endpoints
        if hosts := found["UnlistedHosts"]:
            named = _hosts(hosts, _HOSTS_SHOWN)
            notify(f"not listed: the containers of hosts without named networks ({named})")
    else:
        attached = client.call_json(http_addr, "GET", "/attach")
        rows, matching, formatted = rows_of(attached), matching_ids, format_rows
        if is_terminal() and not as_json and attached["NamedNetworks"]:
            formatted = partial(format_rows, networks=_networks_by_address(http_addr, rows))
    unknown: list[str] = []
    if containers:
        wanted = {text: matching(text, rows) for text in containers}
        unknown = [text for text, idents in wanted.items() if not idents]
        rows = [row for row in rows if any(row["Container"] in ids for ids in wanted.values())]
    if as_json:
        print(json.dumps(rows, indent=4))
    else:
        sys.stdout.write(formatted(rows))
    if unknown:  # not an error, because scripts use ps to test whether a container is attached
        notify(f"not attached {'on any host' if all_hosts else 'here'}: {', '.join(unknown)}")


@network.command(help=_LS)
def ls(as_json: opt.AsJson = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """List the networks."""
    found = _call(http_addr, "GET", "/networks")
    if as_json:
        print(json.dumps(found, indent=4))
        return
    rows = [
        (
            *(one["Name"], ",".join(one["Subnets"]), one["Kind"], str(one["Containers"])),
            _hosts(one["Hosts"], _HOSTS_SHOWN),
        )
        for one in found
    ]
    sys.stdout.write(_table(("NETWORK", "SUBNETS", "KIND", "CONTAINERS", "HOSTS"), rows))


@network.command(help=_INSPECT)
def inspect(
    name: Annotated[str, typer.Argument(metavar="NETWORK", autocompletion=completion.networks)],
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Show one network."""
    found = _call(http_addr, "GET", _path(name))
    if as_json:
        print(json.dumps(found, indent=4))
        return
    lines = {
        "Network": found["Name"],
        "Kind": found["Kind"],
        "Conflict": found["Conflict"],
        "Subnets": " ".join(found["Subnets"]),
        "Gateway": " ".join(found["Gateways"]),
        "Hosts": _hosts(found["Hosts"]),
    }
    for title, text in lines.items():
        if text:
            print(f"{title + ':':<9} {_printable(text)}")
    if found["Endpoints"]:
        sys.stdout.write("\n" + _format_endpoints(found["Endpoints"]))


@network.command(help=_RM)
def rm(
    names: Annotated[
        list[str], typer.Argument(metavar="NETWORK...", autocompletion=completion.networks)
    ],
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Also remove the network on behalf of unreachable hosts. If such a host returns "
            "after the subnet has been reused, the two networks conflict.",
        ),
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Remove networks, and go on with the next one after a failure."""
    removed, code = [], 0
    for name in dict.fromkeys(names):
        try:
            left = _call(http_addr, "DELETE", _path(name), [("force", "true")] if force else ())
        except client.ApiError as err:
            notify(str(err))
            code = err.exit_code
            continue
        removed.append(left)
        if not as_json:
            print(name)
        if hosts := left["Hosts"]:
            remedy = "" if all(one["Reachable"] for one in hosts) else ", or add --force"
            notify(
                f"{name} is still on {_hosts(hosts)}; remove it there to free its subnet{remedy}"
            )
    if as_json:
        print(json.dumps(removed, indent=4))
    raise typer.Exit(code)


def rows_of(attached: dict[str, Any]) -> list[_Row]:
    """Return the attachments in a response of ``GET /attach``, with the host's own entry first."""
    own = [{"Container": EXPOSE_ID, **attached["Expose"]}] if attached["Expose"]["Mac"] else []
    return own + list(attached["Attachments"])


def format_rows(rows: list[_Row], networks: Mapping[tuple[str, str], str] | None = None) -> str:
    """Format the attachments for ``weft ps``: one line each, or a table on a terminal.

    ``networks`` maps a container's ID and address to the name of the address's network.
    """
    if not is_terminal():
        return "".join(
            f"{_shown(row)} {' '.join((row['Mac'], *row['Addresses']))}\n" for row in rows
        )
    cells = []
    for row in rows:
        ident, found = row["Container"], defaultdict(list)
        usual = row.get("Network") or "-"
        for address in row["Addresses"]:
            found[(networks or {}).get((ident, address), usual)].append(address)
        if not found and ident != EXPOSE_ID:
            found[usual] = ["-"]
        cells += [
            (name, row.get("Label") or _shown(row), " ".join(addresses), _shown(row), row["Mac"])
            for name, addresses in found.items()
        ]
    return _table(("NETWORK", "CONTAINER", "ADDRESSES", "ID", "MAC"), sorted(cells))


def _networks_by_address(http_addr: str, rows: list[_Row]) -> dict[tuple[str, str], str]:
    """Map each container ID and address to the network name that ``--all-hosts`` shows.

    The host's exposed addresses are included, and matched to networks by their subnets.
    """
    found = {
        (endpoint["Container"], address): endpoint["Network"]
        for endpoint in _call(http_addr, "GET", "/endpoints")["Endpoints"]
        for address in endpoint["Addresses"]
    }
    if own := [each for row in rows if row["Container"] == EXPOSE_ID for each in row["Addresses"]]:
        known = _call(http_addr, "GET", "/networks")
        names = {subnet: net["Name"] for net in reversed(known) for subnet in net["Subnets"]}
        for address in own:
            found[EXPOSE_ID, address] = names.get(str(ip_interface(address).network), "-")
    return found


def _format_endpoints(rows: list[_Row]) -> str:
    cells = (
        (row["Network"], row["Label"] or _shown(row), row["Host"], _addresses(row)) for row in rows
    )
    return _table(("NETWORK", "CONTAINER", "HOST", "ADDRESSES"), cells)


def _addresses(row: _Row) -> str:
    remark = "" if row.get("Ready", True) else " (not ready)"
    return " ".join(row["Addresses"]) + (" (unused copy)" if row.get("Unused") else remark)


def _matching_endpoints(text: str, rows: list[_Row]) -> set[str]:
    """Return the IDs of the containers with this name, or else with this prefix of an ID."""
    named = [row for row in rows if text == row["Label"] or text.lower() in row["Names"]]
    found = named or [row for row in rows if row["Container"].startswith(text)]
    return {row["Container"] for row in found}


def _shown(row: _Row) -> str:
    ident = str(row["Container"])
    return ident[:_ID_SHOWN_LEN] if RUNTIME_ID.fullmatch(ident) else ident


def _hosts(hosts: list[_Row], most: int | None = None) -> str:
    names = [one["Host"] + ("" if one["Reachable"] else " (unreachable)") for one in hosts]
    return list_some(names, most or len(names))


def _path(name: str) -> str:
    return f"/networks/{quote(name, safe='')}"


def _call(http_addr: str, method: str, path: str, query: client.Fields = ()) -> Any:
    """Send a request, and return the decoded response. Status 404 means an unknown network."""
    try:
        return client.call_json(http_addr, method, path, query=query)
    except client.ApiError as err:
        if err.status != HTTPStatus.NOT_FOUND:
            raise
        text = f"{str(err).partition(': ')[2]}; see 'weft network ls'"
        raise client.ApiError(text, err.status) from err


def _table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return table(titles, [[_printable(cell) for cell in row] for row in rows])


def _printable(text: str) -> str:
    """Escape text from another host. The import is late, so as not to slow down ``weft ps``."""
    from weftnet.api.views.printable import printable

    return printable(text)
