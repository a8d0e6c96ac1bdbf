"""Commands about names of containers: dns-add, dns-remove, dns-lookup, dns-args.

The running node carries out the first two, and its DNS server the third. Source of truth:
docs/dns.md, docs/protocol/node.md#commands.
"""

from __future__ import annotations

import re
import sys
from http import HTTPStatus
from typing import Annotated, Any, Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli.hints import ADDRESS, command_line
from weftnet.control.options import common as opt

#: The holder of names for addresses that are not of a container.
_EXTERN: Final = "weave:extern"
_IPV4: Final = re.compile(r"[0-9]+(?:\.[0-9]+){3}")
_TIMEOUT_S: Final = 6.0

app = typer.Typer()


class NamesOffError(ConfigError):
    """The error of a node that does not serve names."""


_ADD: Final = """
Give a container, or an address, one more name. Containers have names by themselves, which 'weft
status dns' shows.

Without ADDRESS the name resolves to the container's addresses, and is removed when the container
stops. Without CONTAINER it stays until you remove it. Without -h the container gets its default
names back.

Examples:

  weft dns-add web1 -h shop

  weft dns-add 192.0.2.7 -h printer.weave.local
"""

_REMOVE: Final = """
Remove names of this host that match everything that is given.

CONTAINER is named as for weft attach, or by the beginning of an id that weft status dns shows.

Examples:

  weft dns-remove web1

  weft dns-remove web1 -h shop

  weft dns-remove 192.0.2.7 -h printer
"""

_LOOKUP: Final = """
Ask this node for the addresses of a name, as its containers do.

Examples:

  weft dns-lookup web1

  weft dns-lookup web1.weave.local
"""

_ARGS: Final = """
Print the options with which podman and Docker let a container ask this node for names.

Examples:

  podman run $(weft dns-args) --name web1 IMAGE
"""

_Words = Annotated[
    list[str] | None, typer.Argument(metavar="[ADDRESS]... [CONTAINER]", show_default=False)
]
_Name = Annotated[str | None, typer.Option("-h", "--hostname", metavar="NAME", help="The name.")]
_HELP: Final = {"help_option_names": ["--help"]}


@app.command("dns-add", help=_ADD, context_settings=_HELP)
def dns_add(
    words: _Words = None, *, name: _Name = None, http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR
) -> None:
    """Give a container one more name."""
    addresses, container = _split("dns-add", words, name)
    if name is not None:
        check_domain(http_addr, name)
    ident = _EXTERN
    if container is not None:
        row = _attached(http_addr, container)
        ident = row["Container"]
        addresses = addresses or [each.partition("/")[0] for each in row["Addresses"]]
        if name is None:
            client.call(
                http_addr, "PUT", f"/name/{ident}", [("fqdn", one) for one in _own(container)]
            )
            return
    for address in addresses:
        client.call(http_addr, "PUT", f"/name/{ident}/{address}", [("fqdn", str(name))])


@app.command("dns-remove", help=_REMOVE, context_settings=_HELP)
def dns_remove(
    words: _Words = None, *, name: _Name = None, http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR
) -> None:
    """Remove names."""
    addresses, container = _split("dns-remove", words, name)
    ident = _EXTERN if container is None else _named(http_addr, container)
    query = [] if name is None else [("fqdn", name)]
    for path in [f"/name/{ident}/{address}" for address in addresses] or [f"/name/{ident}"]:
        client.call(http_addr, "DELETE", path, query=query)


@app.command("dns-lookup", help=_LOOKUP)
def dns_lookup(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    *,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Ask this node for the addresses of a name."""
    import dns.exception
    import dns.message
    import dns.query
    import dns.rdatatype

    answer = client.get(http_addr, "/dns-address-port")
    if answer.status == 503:
        raise ConfigError(f"dns-lookup: the node's DNS address: {answer.text.strip()}")
    client.check(answer)
    host, _, port = answer.text.partition(":")
    try:
        query = dns.message.make_query(name.rstrip(".") + ".", "A")
        reply, _ = dns.query.udp_with_fallback(query, host, _TIMEOUT_S, int(port))
    except (dns.exception.DNSException, OSError) as err:
        raise ConfigError(f"dns-lookup: {name}: no answer from {answer.text}: {err}") from err
    found = [
        str(each) for rrset in reply.answer if rrset.rdtype == dns.rdatatype.A for each in rrset
    ]
    if not found:  # no error: scripts read the output
        print(f"weft: no address is known for {name}", file=sys.stderr)
    for address in found:
        print(address)


@app.command("dns-args", help=_ARGS, context_settings={"allow_extra_args": True})
def dns_args(http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR) -> None:
    """Print a container's options for names."""
    answer = client.get(http_addr, "/dns-args")
    if answer.status == 503:
        print(f"weft: no address answers DNS: {answer.text.strip()}", file=sys.stderr)
    print(answer.text if answer.is_success else "")


def _split(command: str, words: list[str] | None, name: str | None) -> tuple[list[str], str | None]:
    """Split the arguments into addresses and the container, which comes last."""
    given = list(words or ())
    container = given.pop() if given and not _IPV4.fullmatch(given[-1]) else None
    if wrong := [word for word in given if not _IPV4.fullmatch(word)]:
        if ADDRESS.fullmatch(wrong[0]):
            raise ConfigError(f'{command}: "{wrong[0]}": give a plain IPv4 address, as 192.0.2.7')
        if container is not None and name is None and wrong == given[-1:]:
            example = command_line("weft", command, *given, "-h", container)
            raise ConfigError(f"{command}: give the name with -h: {example}")
        raise ConfigError(f'{command}: "{wrong[0]}" is not an address; the container comes last')
    if container is None and (not given or name is None):
        raise ConfigError(
            f"{command}: give a container, or addresses and -h NAME; see 'weft {command} --help'"
        )
    return given, container


def check_domain(http_addr: str, name: str) -> None:
    """Check that this node would take a name.

    Raises:
        NamesOffError: the node does not serve names.
        ConfigError: the name is not valid, or in another domain.
    """
    from weftnet.mesh.gossip.dns_wire import HOSTNAME

    answer = client.get(http_addr, "/domain")
    if answer.status == HTTPStatus.NOT_FOUND:
        raise NamesOffError(f'-h: "{name}" has no effect: names are switched off on this node')
    client.check(answer)
    domain, bare = answer.text.rstrip("."), name.rstrip(".")
    if HOSTNAME.fullmatch(f"{bare}.") is None:
        raise ConfigError(
            f'-h: "{name}" is not a name; it may have letters, digits, "-", "_" and "."'
        )
    if "." in bare and not f".{bare}".lower().endswith(f".{domain}".lower()):
        raise ConfigError(
            f'-h: "{name}" is not in the domain of this network; use a name like web.{domain}'
        )


def forget_address(http_addr: str, address: str) -> None:
    """Remove the names of this host at one of its addresses; do nothing if names are off."""
    from weftnet.ipam.addresses import EXPOSE_IDENT

    try:
        client.call(http_addr, "DELETE", f"/name/{EXPOSE_IDENT}/{address}")
    except client.ApiError as err:
        if err.exit_code != client.EXIT_NOT_FOUND:
            raise


def _attached(http_addr: str, container: str) -> dict[str, Any]:
    """Return the record of an attached container."""
    from weftnet.cli.commands.attach import meant

    rows: list[dict[str, Any]] = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    idents = meant(container, rows)
    found = [row for row in rows if row["Container"] in idents]
    if len(idents) > 1:
        raise ConfigError(
            f'dns-add: "{container}" is the beginning of {len(idents)} ids; give more'
        )
    if not found:
        raise ConfigError(
            f'dns-add: container "{container}" is not on the network; run "weft attach {container}"'
        )
    addresses = [address for row in found for address in row["Addresses"] if ":" not in address]
    return {"Container": found[0]["Container"], "Addresses": addresses}


def _own(container: str) -> list[str]:
    """Return the names that a container has by itself."""
    from weftnet.containers.runtimes.names import UnknownContainerError, look_up

    try:
        return list(look_up(container).names) or [container]
    except UnknownContainerError:
        return [container]


def _named(http_addr: str, container: str) -> str:
    """Return the id of a container that has or had names, from its name or the id's beginning."""
    from weftnet.cli.commands.attach import meant

    known = client.call_json(http_addr, "GET", "/name") or []
    idents = {each["ContainerID"] for each in known}
    begins = {ident for ident in idents if ident.startswith(container)}
    if container in idents or len(begins) == 1:
        return container if container in idents else begins.pop()
    rows = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    found = meant(container, rows)
    return found.pop() if len(found) == 1 else container
