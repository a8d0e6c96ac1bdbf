"""Implements ``weft dns-add``, ``dns-remove``, ``dns-claim``, ``dns-lookup`` and ``dns-args``.

``dns-lookup`` queries the node's DNS server. The other commands use the node's HTTP API.

Ref: docs/reference/scripting.md#output.
"""

from __future__ import annotations

import contextlib
import json
import re
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Final
from urllib.parse import quote

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.cli.hints import ADDRESS, command_line
from weftnet.cli.terminal import notify
from weftnet.options.common import DEFAULT_HTTP_ADDR

#: The owner of records whose address does not belong to a container.
_EXTERN: Final = "weave:extern"
#: Matches an argument that is meant as an IP address without a prefix length. It cannot match a
#: container's name, which never has two colons.
_PLAIN: Final = re.compile(r"[0-9]+(?:\.[0-9]+){3}|(?:[0-9A-Fa-f]*:){2}[0-9A-Fa-f:.]*")
_TIMEOUT_S: Final = 6.0

app = typer.Typer()


class DnsDisabledError(ConfigError):
    """DNS is turned off on the node."""


_ADD: Final = """
Add a DNS name for a container or an address. Attached containers already have default names, which
weft status dns shows.

Without ADDRESS, the name resolves to the container's addresses, and is removed when the container
stops. Without CONTAINER, the name stays until you remove it. Without -h, the container's default
names are restored.

Examples:
  weft dns-add web1 -h shop
  weft dns-add 192.0.2.7 -h printer.weave.local
"""

_REMOVE: Final = """
Remove DNS names registered on this host. Only records that match all arguments are removed.

CONTAINER is given as for weft attach, or as a prefix of an ID that weft status dns shows.

Examples:
  weft dns-remove web1
  weft dns-remove web1 -h shop
  weft dns-remove 192.0.2.7 -h printer
"""

_CLAIM: Final = """
Give a container of this host its DNS names, in place of the container with the same name on another
host. That other container becomes an unused copy. Use this to move a service that has no replicas,
or when weft status warns of an unused copy.

Examples:
  weft dns-claim shop-db-1
  weft dns-claim $(docker compose ps -q)
"""

_LOOKUP: Final = """
Resolve a name with this node's DNS server, as containers do. IPv4 addresses come first. For a
container on an isolated network, give NAME.NETWORK.

Examples:
  weft dns-lookup web1
  weft dns-lookup db.shop
  weft dns-lookup -6 web1.weave.local
"""

_ARGS: Final = """
Print the docker or podman options to use this node's DNS.

Examples:
  podman run $(weft dns-args) --name web1 IMAGE
"""

_Words = Annotated[
    list[str] | None, typer.Argument(metavar="[ADDRESS]... [CONTAINER]", show_default=False)
]
_Name = Annotated[
    str | None, typer.Option("-h", "--hostname", metavar="NAME", help="The DNS name.")
]
_HELP: Final = {"help_option_names": ["--help"]}


@app.command("dns-add", help=_ADD, context_settings=_HELP)
def dns_add(
    words: _Words = None, *, name: _Name = None, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR
) -> None:
    """Add a DNS name."""
    addresses, container = _split("dns-add", words, name)
    if name is not None:
        check_domain(http_addr, name)
    ident = _EXTERN
    if container is not None:
        row = _attached("dns-add", http_addr, container)
        ident = row["Container"]
        addresses = addresses or [each.partition("/")[0] for each in row["Addresses"]]
        if name is None:
            client.call(
                http_addr,
                "PUT",
                f"/name/{ident}",
                [("fqdn", one) for one in _default_names(container)],
            )
            return
    for address in addresses:
        client.call(http_addr, "PUT", f"/name/{ident}/{address}", [("fqdn", str(name))])


@app.command("dns-remove", help=_REMOVE, context_settings=_HELP)
def dns_remove(
    words: _Words = None, *, name: _Name = None, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR
) -> None:
    """Remove DNS names."""
    addresses, container = _split("dns-remove", words, name)
    ident = _EXTERN if container is None else _named(http_addr, container)
    query = [] if name is None else [("fqdn", name)]
    _warn_if_nothing_matches(http_addr, ident, name, addresses)
    for path in [f"/name/{ident}/{address}" for address in addresses] or [f"/name/{ident}"]:
        client.call(http_addr, "DELETE", path, query=query)


@app.command("dns-claim", help=_CLAIM)
def dns_claim(
    containers: Annotated[list[str], typer.Argument(metavar="CONTAINER...")],
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Make containers the holders of their names."""
    for row in [_attached("dns-claim", http_addr, each) for each in containers]:
        client.call(http_addr, "POST", f"/name/{row['Container']}/claim")


@app.command("dns-lookup", help=_LOOKUP)
def dns_lookup(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    *,
    ipv4: Annotated[bool, typer.Option("-4", "--ipv4", help="Only IPv4 addresses.")] = False,
    ipv6: Annotated[bool, typer.Option("-6", "--ipv6", help="Only IPv6 addresses.")] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Resolve a name with this node's DNS server."""
    response = client.get(http_addr, "/dns-address-port")
    if response.status != 503:
        client.check(response)
    name = _qualified(http_addr, name)
    resolve = partial(_resolve, response.text, name)
    if not response.is_success:
        problem = f"the DNS server has no address: {response.text.strip()}"
        resolve = partial(_listed, http_addr, name)
        if not (resolve("A") or resolve("AAAA")):
            raise ConfigError(f"dns-lookup: {problem}")
        notify(f"this result is from the node's table, since {problem}")
    found = resolve("A") if ipv4 or not ipv6 else []
    # For a name outside the network's domain, scripts expect only IPv4 addresses, if it has any.
    if ipv6 or (not ipv4 and (not found or _is_local(http_addr, name))):
        found += resolve("AAAA")
    if not found:  # not an error, because scripts test the output
        notify(f"no address record for {name}")
    for address in found:
        print(address)


def _qualified(http_addr: str, name: str) -> str:
    """Append the DNS domain to NAME.NETWORK, if that isolated network has a container NAME."""
    bare, _, network = name.partition(".")
    if not network or name.endswith(".") or _is_local(http_addr, name):
        return name
    response = client.get(http_addr, f"/networks/{quote(network, safe='')}")
    found = json.loads(response.text) if response.is_success else {}
    if found.get("Isolated") and any(bare.lower() in each["Names"] for each in found["Endpoints"]):
        return f"{name}.{client.get(http_addr, '/domain').text.rstrip('.')}"
    return name


def _resolve(server: str, name: str, kind: str) -> list[str]:
    """Query the DNS server at ``IP:PORT``, and return a name's addresses of one record type."""
    import dns.exception
    import dns.message
    import dns.query

    from weftnet.base.ip import split_host_port

    host, port = split_host_port(server)
    try:
        query = dns.message.make_query(name.rstrip(".") + ".", kind)
        reply, _ = dns.query.udp_with_fallback(query, host, _TIMEOUT_S, int(port))
    except (dns.exception.DNSException, OSError) as err:
        raise ConfigError(f"dns-lookup: {name}: no response from {server}: {err}") from err
    wanted = query.question[0].rdtype
    return [str(rdata) for rrset in reply.answer if rrset.rdtype == wanted for rdata in rrset]


def _listed(http_addr: str, name: str, kind: str) -> list[str]:
    """Return a name's addresses of one record type from the node's table of names."""
    full = f"{name.rstrip('.').lower()}."
    full += client.get(http_addr, "/domain").text.lower() if full.count(".") == 1 else ""
    records = json.loads(client.get(http_addr, "/status/dns", client.JSON).text)
    found = (each["Address"] for each in records if each["Hostname"].lower() == full)
    return [each for each in dict.fromkeys(found) if (":" in each) == (kind == "AAAA")]


def _is_local(http_addr: str, name: str) -> bool:
    """Return whether a name is unqualified, or in the network's domain."""
    full = f"{name.rstrip('.').lower()}."
    return full.count(".") == 1 or full.endswith(
        f".{client.get(http_addr, '/domain').text.lower()}"
    )


@app.command("dns-args", help=_ARGS, context_settings={"allow_extra_args": True})
def dns_args(http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """Print the DNS options for a container."""
    response = client.get(http_addr, "/dns-args")
    if response.status == 503:
        notify(f"the DNS server has no address: {response.text.strip()}")
    print(response.text if response.is_success else "")


def _split(command: str, words: list[str] | None, name: str | None) -> tuple[list[str], str | None]:
    """Split the arguments into addresses and the container, which comes last."""
    given = list(words or ())
    container = given.pop() if given and not _PLAIN.fullmatch(given[-1]) else None
    if wrong := [word for word in given if not _PLAIN.fullmatch(word)]:
        if ADDRESS.fullmatch(wrong[0]):
            raise ConfigError(f'{command}: "{wrong[0]}": give a plain IP address, as 192.0.2.7')
        if container is not None and name is None and wrong == given[-1:]:
            example = command_line("weft", command, *given, "-h", container)
            raise ConfigError(f"{command}: give the name with -h: {example}")
        raise ConfigError(f'{command}: "{wrong[0]}" is not an address; the container comes last')
    if container is None and (not given or name is None):
        raise ConfigError(
            f"{command}: give a container, or addresses and -h NAME; see 'weft {command} --help'"
        )
    return [_canonical(word) for word in given], container


def _canonical(address: str) -> str:
    """Return an address in the node's spelling. An invalid one is left for the node to refuse."""
    from ipaddress import ip_address

    with contextlib.suppress(ValueError):
        return str(ip_address(address))
    return address


def _warn_if_nothing_matches(
    http_addr: str, ident: str, name: str | None, addresses: list[str]
) -> None:
    """Print a warning if no record of this host matches a removal.

    That is not an error, because scripts remove names twice.
    """
    _, report = client.report(http_addr)
    if "DNS" not in report:
        return  # DNS is off, and the removal itself will report that
    router, domain = report["Router"], report["DNS"]["Domain"]
    names = () if name is None else _spellings(name, domain)
    matching = [
        each
        for each in (*(report["DNS"]["Entries"] or ()), *report["DNS"].get("Entries6", ()))
        if not each["Tombstone"]
        and (_has_name(each, names, ident) if names else each["ContainerID"] == ident)
        and (not addresses or each["Address"] in addresses)
    ]
    if any((each["Origin"], each["ContainerID"]) == (router["Name"], ident) for each in matching):
        return
    nicks = {peer["Name"]: peer["NickName"] for peer in router["Peers"]}
    origins = {each["Origin"] for each in matching} - {router["Name"]}
    hosts = ", ".join(sorted(nicks.get(origin, origin) for origin in origins))
    remedy = f"it is registered on {hosts}" if hosts else "see 'weft status dns'"
    notify(f"nothing removed: no record of this host matches; {remedy}")


def _has_name(entry: dict[str, Any], names: tuple[str, str], ident: str) -> bool:
    """Return whether a DNS entry has one of ``names``.

    The name of a container on an isolated network is listed as NAME.NETWORK, which matches too.
    """
    listed = entry["Hostname"].lower()
    is_containers = entry["ContainerID"] == ident != _EXTERN
    return listed in names or (is_containers and listed.startswith(names[0]))


def _spellings(name: str, domain: str) -> tuple[str, str]:
    """Return the full names, in lower case, that a name may stand for."""
    bare = name.rstrip(".").lower()
    return f"{bare}.", f"{bare}.{domain.lower()}"


def check_domain(http_addr: str, name: str) -> None:
    """Check that the node would accept a DNS name.

    Raises:
        DnsDisabledError: DNS is turned off on the node.
        ConfigError: the name is not valid, or in another domain.
    """
    from weftnet.mesh.gossip.dns_wire import HOSTNAME

    response = client.get(http_addr, "/domain")
    if response.status == HTTPStatus.NOT_FOUND:
        raise DnsDisabledError(f'-h: "{name}" has no effect: DNS is turned off on this node')
    client.check(response)
    domain, bare = response.text.rstrip("."), name.rstrip(".")
    if HOSTNAME.fullmatch(f"{bare}.") is None:
        raise ConfigError(
            f'-h: "{name}" is not a valid name; use letters, digits, "-", "_" and "."'
        )
    if "." in bare and not f".{bare}".lower().endswith(f".{domain}".lower()):
        raise ConfigError(
            f'-h: "{name}" is not in the domain of this network; use a name like web.{domain}'
        )


def remove_host_names(http_addr: str, address: str) -> None:
    """Remove the DNS names of one of this host's exposed addresses, unless DNS is off."""
    from weftnet.ipam.idents import EXPOSE_IDENT

    try:
        client.call(http_addr, "DELETE", f"/name/{EXPOSE_IDENT}/{address}")
    except client.ApiError as err:
        if err.exit_code != client.EXIT_NOT_FOUND:
            raise


def _attached(command: str, http_addr: str, container: str) -> dict[str, Any]:
    """Return the record of an attached container."""
    from weftnet.cli.container_ids import matching_ids

    rows: list[dict[str, Any]] = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    idents = matching_ids(container, rows)
    found = [row for row in rows if row["Container"] in idents]
    if len(idents) > 1:
        raise ConfigError(
            f'{command}: "{container}" matches {len(idents)} IDs; give a longer prefix'
        )
    if not found:
        raise ConfigError(
            f'{command}: container "{container}" is not attached on this host; '
            "'weft ps' lists the running containers that are, and 'weft attach' attaches others"
        )
    addresses = [address for row in found for address in row["Addresses"]]
    return {"Container": found[0]["Container"], "Addresses": addresses}


def _default_names(container: str) -> list[str]:
    """Return the default DNS names of a container."""
    from weftnet.containers.runtimes.names import UnknownContainerError, look_up

    try:
        return list(look_up(container).names) or [container]
    except UnknownContainerError:
        return [container]


def _named(http_addr: str, container: str) -> str:
    """Return the ID of a container that has or had DNS names, given its name or an ID prefix."""
    from weftnet.cli.container_ids import matching_ids

    known = client.call_json(http_addr, "GET", "/name", query=[("family", "both")]) or []
    idents = {each["ContainerID"] for each in known}
    matches = {ident for ident in idents if ident.startswith(container)}
    if container in idents or len(matches) == 1:
        return container if container in idents else matches.pop()
    rows = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    found = matching_ids(container, rows)
    return found.pop() if len(found) == 1 else container
