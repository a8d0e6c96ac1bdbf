"""Implements ``weft expose`` and ``weft hide``, which send requests to the node's API.

Ref: docs/protocol/packet-filter.md#exposed-addresses, docs/reference/scripting.md#output.
"""

from __future__ import annotations

import json
from typing import Annotated

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.cli.hints import ADDRESS
from weftnet.cli.terminal import notify
from weftnet.cli.waiting import reporting_waits
from weftnet.host.address_spec import parse_specs
from weftnet.options.common import DEFAULT_HTTP_ADDR

app = typer.Typer()

_EXPOSE = """
Give this host an address on the network. The host can then reach containers, and they can reach
whatever the host reaches. Unless you give --outbound-only, every machine that has a route through
this host reaches the containers too. Prints the addresses.

ADDRESS is a fixed address such as 10.2.1.1/24, net:10.2.1.0/24 for any free address in a subnet, or
net:default for one in the default subnet. Without ADDRESS, net:default is used. On a network with
IPv6, the host gets an IPv4 and an IPv6 address, and ADDRESS may be of either family. Running the
command again changes nothing.

With --network, the host reaches the containers of that network on all hosts. Other machines get no
way in through it.

Examples:
  weft expose --network shop
  weft expose
  weft expose 10.2.1.132/24 net:10.2.2.0/24
  weft expose --without-masquerade
  weft expose --outbound-only
"""

_HIDE = """
Remove this host's address from the network. This undoes weft expose, including its firewall rules.
An address that this host's containers use as their gateway stays, but other machines cannot
reach containers through it. Prints the addresses, and never waits for peers.

Examples:
  weft hide --network shop
  weft hide
  weft hide 10.2.1.132/24 net:10.2.2.0/24
"""

_Addresses = Annotated[
    list[str] | None, typer.Argument(metavar="[ADDRESS]...", show_default="net:default")
]


@app.command(help=_EXPOSE, context_settings={"help_option_names": ["--help"]})
def expose(
    addresses: _Addresses = None,
    *,
    networks: opt.Networks = None,
    without_masquerade: Annotated[
        bool,
        typer.Option(
            "--without-masquerade",
            help="Do not masquerade. Other networks then need a route to the containers.",
        ),
    ] = False,
    outbound_only: Annotated[
        bool,
        typer.Option(
            "--outbound-only",
            help="Forward only the containers' own connections and their published ports.",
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

    form = _form("expose", addresses or [], networks or [])
    if outbound_only and without_masquerade:
        raise ConfigError("expose: --outbound-only and --without-masquerade cannot be combined")
    if outbound_only:
        form.append(("outboundOnly", "true"))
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
    networks: opt.Networks = None,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Undo expose."""
    from weftnet.cli.commands.names import remove_host_names

    form = _form("hide", addresses or [], networks or [])
    response = client.call(http_addr, "DELETE", "/expose", form)
    if networks and not response.strip():
        notify(f"nothing was hidden: this host is not exposed in {', '.join(networks)}")
    for cidr in response.split():
        remove_host_names(http_addr, cidr.partition("/")[0])
    _print(response, as_json=as_json)


def _form(command: str, addresses: list[str], networks: list[str]) -> list[tuple[str, str]]:
    """Return the arguments as form fields. Raises ConfigError if an address is invalid."""
    for word in addresses:
        name = word.removeprefix("net:")
        if word != "net:default" and not ADDRESS.fullmatch(name):
            raise ConfigError(
                f'{command}: "{word}" is not an address, such as 10.2.1.1/24; for a network, run '
                f"'weft {command} --network {name}'; for a container, use weft attach or detach"
            )
    parse_specs(addresses)
    return [("addr", each) for each in addresses] + [("network", each) for each in networks]


def _print(response: str, *, as_json: bool) -> None:
    cidrs = response.split()
    if as_json:
        print(json.dumps(cidrs))
    elif cidrs:
        print(" ".join(cidr.partition("/")[0] for cidr in cidrs))
