"""Commands about this host: expose, hide, doctor.

expose and hide are requests to the node's API; doctor examines the host directly. Source of truth:
docs/protocol/packet-filter.md#exposed-addresses, docs/reference/scripting.md#output.
"""

from __future__ import annotations

import json
import sys
from typing import Annotated, Any, Final

import typer
from msgspec.structs import replace

from weftnet.api.http_addr import parse_http_addrs
from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.cli.client import own_bridge
from weftnet.cli.hints import ADDRESS
from weftnet.cli.terminal import highlight, is_terminal, notify
from weftnet.cli.waiting import reporting_waits
from weftnet.host.address_spec import parse_specs
from weftnet.options.common import DEFAULT_HTTP_ADDR, DEFAULT_RANGE

EXIT_FAILED: Final = 1

app = typer.Typer()

_EXPOSE = """
Give this host an address on the network. The host can then reach containers, and they can reach
whatever the host reaches. Prints the addresses.

ADDRESS is a fixed address such as 10.2.1.1/24, net:10.2.1.0/24 for any free address in a subnet, or
net:default for one in the default subnet. Without ADDRESS, net:default is used. On a network with
IPv6 the host gets both addresses, and ADDRESS may be of either family. Running it again changes
nothing.

Examples:
  weft expose
  weft expose 10.2.1.132/24 net:10.2.2.0/24
  weft expose --without-masquerade
"""

_HIDE = """
Remove this host's address from the network. This undoes weft expose, including its firewall rules.
Prints the removed addresses, and never waits for peers.

Examples:
  weft hide
  weft hide 10.2.1.132/24 net:10.2.2.0/24
"""

_DOCTOR = """
Check this host for problems, and print a remedy for each. Works without a running node; with one,
its warnings are included. Exits with 1 if a check fails. To test the paths to other hosts, run
weft ping --all.

Examples:
  weft doctor
  weft doctor --ipalloc-range 10.32.0.0/12
  weft doctor --json | jq '.[] | select(.State != "ok")'
"""

_Addresses = Annotated[
    list[str] | None, typer.Argument(metavar="[ADDRESS]...", show_default="net:default")
]


@app.command(help=_EXPOSE, context_settings={"help_option_names": ["--help"]})
def expose(
    addresses: _Addresses = None,
    *,
    without_masquerade: Annotated[
        bool,
        typer.Option(
            "--without-masquerade",
            help="Do not masquerade. Other networks then need a route to the containers.",
        ),
    ] = False,
    fqdn: Annotated[
        str | None,
        typer.Option(
            "-h",
            "--hostname",
            metavar="NAME",
            help="DNS name for these addresses.",
        ),
    ] = None,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Give this host an address on the network."""
    from weftnet.cli.commands.names import DnsDisabledError, check_domain
    from weftnet.ipam.idents import EXPOSE_IDENT

    form = _form("expose", addresses)
    if without_masquerade:
        form.append(("skipNAT", "true"))
    if fqdn is not None:
        try:
            check_domain(http_addr, fqdn)
        except DnsDisabledError as err:
            notify(str(err))
            fqdn = None
    with reporting_waits(http_addr, EXPOSE_IDENT):
        response = client.call(http_addr, "POST", "/expose", form, timeout_s=None)
    for cidr in response.split() if fqdn is not None else ():
        path = f"/name/{EXPOSE_IDENT}/{cidr.partition('/')[0]}"
        client.call(http_addr, "PUT", path, [("fqdn", str(fqdn))])
    _print(response, as_json=as_json)


@app.command(help=_HIDE)
def hide(
    addresses: _Addresses = None,
    *,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Undo expose."""
    from weftnet.cli.commands.names import remove_host_names

    response = client.call(http_addr, "DELETE", "/expose", _form("hide", addresses))
    for cidr in response.split():
        remove_host_names(http_addr, cidr.partition("/")[0])
    _print(response, as_json=as_json)


@app.command(help=_DOCTOR)
def doctor(
    bridge: opt.NodeBridge = None,
    ipalloc_range: Annotated[
        str | None,
        typer.Option(
            "--ipalloc-range",
            metavar="CIDR",
            envvar="IPALLOC_RANGE",
            show_default=DEFAULT_RANGE,
            help="Address range to check against the host's routes.",
        ),
    ] = None,
    ipalloc_range6: Annotated[
        str,
        typer.Option(
            "--ipalloc-range6",
            metavar="PREFIX",
            envvar="IPALLOC_RANGE6",
            show_default="that of the running node",
            help="IPv6 prefix to check the host for.",
        ),
    ] = "",
    ip_families: Annotated[
        str,
        typer.Option(
            "--ip-families",
            metavar="ipv4|ipv6|both",
            envvar="IP_FAMILIES",
            show_default="those of the running node",
            help="Families to check the host for.",
        ),
    ] = "",
    allow_overlap: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-overlap",
            metavar="CIDR",
            help="Host route that may overlap the address range. Repeatable.",
        ),
    ] = None,
    host_root: opt.HostRoot = "",
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Check this host for problems."""
    from weftnet.base.address_plan import parse_plan
    from weftnet.doctor.check import FAIL, WARN
    from weftnet.doctor.examination import DoctorOptions, examine

    name = own_bridge(bridge, http_addr)
    options = DoctorOptions.of(name, ipalloc_range, allow_overlap or (), host_root)
    api = tuple(map(str, parse_http_addrs(http_addr)))
    node = _report(http_addr)
    running = (node or {}).get("IPAM") or {}
    plan = parse_plan(
        ipalloc_range6 or running.get("Prefix6", ""), ip_families or running.get("IPFamilies", "")
    )
    checks = examine(replace(options, plan=plan, node=node, api=api))
    if as_json:
        sys.stdout.write(json.dumps([check.record() for check in checks], indent=4) + "\n")
    else:
        for check in checks:
            print(highlight(check.line()))
    if any(check.state == FAIL for check in checks):
        raise typer.Exit(EXIT_FAILED)
    if not as_json and not any(check.state == WARN for check in checks):
        print("all is well")
    if not as_json and is_terminal() and len((node or {}).get("Router", {}).get("Peers") or ()) > 1:
        print("to test the paths to the other hosts, run 'weft ping --all'")


def _report(http_addr: str) -> dict[str, Any] | None:
    """Return the running node's report; None if no node runs."""
    try:
        found = json.loads(client.get(http_addr, "/report", client.JSON).text)
    except (client.NodeUnreachableError, ValueError):
        return None
    return found if isinstance(found, dict) else None


def _form(command: str, addresses: list[str] | None) -> list[tuple[str, str]]:
    """Return the form for the node. Raises ConfigError for an invalid address."""
    for word in addresses or ():
        if not ADDRESS.fullmatch(word):
            raise ConfigError(
                f'{command}: "{word}" is not an address, such as 10.2.1.1/24; weft {command} is '
                "for this host, weft attach and weft detach are for containers"
            )
    parse_specs(addresses or [])
    return [("addr", address) for address in addresses or []]


def _print(response: str, *, as_json: bool) -> None:
    cidrs = response.split()
    if as_json:
        print(json.dumps(cidrs))
    elif cidrs:
        print(" ".join(cidr.partition("/")[0] for cidr in cidrs))
