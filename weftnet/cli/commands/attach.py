"""Commands about containers: attach, detach, ps, audit, attach-bridge, bridge-type.

The running node carries out the first four, asked over its Unix socket. The last two work on the
host themselves. Source of truth: docs/protocol/node.md#attaching-a-container, #commands.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client, completion
from weftnet.cli.commands.own_bridge import own_bridge
from weftnet.cli.hints import ADDRESS, command_line
from weftnet.cli.patience import telling
from weftnet.cli.terminal import is_terminal, table
from weftnet.control.options import common as opt
from weftnet.host.address_spec import FixedAddress, parse_specs

EXIT_LEAKS: Final = 1
EXPOSE_ID: Final = "weave:expose"
_ID_SHOWN_LEN: Final = 12
#: An id as runtimes create them, in contrast to a name chosen by a user.
MADE_ID: Final = re.compile("[0-9a-f]{12,}")

app = typer.Typer()

_ATTACH = """
Put a running container on the network. Prints the addresses asked for.

ADDRESS is 10.2.1.1/24, or net:10.2.1.0/24 for any free address of a subnet,
or net:default for one of the default subnet. Without ADDRESS, net:default is
used. Attaching again adds addresses and keeps the present ones.

CONTAINER is a namespace of ip netns, a container of podman or Docker, or a
pod of containerd or CRI-O. Give its name, also as namespace/name, its id, or
the beginning of the id; for a pod also those of one of its containers. With
--netns or --pid, CONTAINER is a name of your choice for the attachment.

Examples:

  weft attach web1

  weft attach 10.2.1.3/24 net:10.2.2.0/24 web1

  weft attach default/web-0

  weft attach --pid 4711 job-17

  weft attach --netns /run/netns/blue --name eth1 net:10.2.2.0/24 blue
"""

_DETACH = """
Take a container off the network: remove its addresses of the default subnet, or those given. The
interface is removed with its last address. Never waits for other hosts. Prints the addresses.

CONTAINER is named as for weft attach, or by the beginning of a runtime's id that weft ps shows.

Examples:

  weft detach web1

  weft detach net:10.2.2.0/24 web1

  weft detach --all web1
"""

_PS = """
List all attachments with id, MAC address and addresses. The host itself comes first.

CONTAINER is the beginning of an id in this list, or a name as for weft attach.

Examples:

  weft ps

  weft ps web1 default/web-0

  weft ps --json | jq '.[].Addresses'
"""

_AUDIT = """
Look for leftovers: interfaces without a record, records without an interface, addresses whose
holder is gone. Exit code 1 if there are any.

Examples:

  weft audit

  weft audit --json | jq .Leaks
"""

_ATTACH_BRIDGE = """
Join another bridge of this host to the network, as if by a cable. Running it again changes nothing.
Traffic between the two is never masqueraded, even if the other bridge's owner has set that up. weft
reset removes the connection.

Waits about 3 s while the node tests whether the connection makes a loop. If it does, the exit code
is 1.

Docker 28.2 and newer may block traffic between the network and its containers. If the node cannot
allow it, weft status says so. Then create the Docker network with the option
com.docker.network.bridge.trusted_host_interfaces=weave, or start Docker with
--allow-direct-routing.

Examples:

  weft attach-bridge

  weft attach-bridge br0
"""

_WORDS: Final = "[ADDRESS]... CONTAINER"
_Netns = Annotated[
    str | None,
    typer.Option(
        "--netns", metavar="PATH", show_default="none", help="Network namespace of the container."
    ),
]
_Pid = Annotated[
    int | None,
    typer.Option(
        "--pid", metavar="N", show_default="none", help="Process id of a process in the container."
    ),
]
_Name = Annotated[str, typer.Option("--name", metavar="IFNAME", help="Interface in the container.")]
_Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]


@app.command(help=_ATTACH, context_settings={"help_option_names": ["--help"]})
def attach(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar=_WORDS, show_default=False, autocompletion=completion.running),
    ] = None,
    *,
    netns: _Netns = None,
    pid: _Pid = None,
    name: _Name = "ethwe",
    bridge: Annotated[
        str | None,
        typer.Option("--bridge", metavar="NAME", show_default="the node's", help="Bridge."),
    ] = None,
    no_multicast_route: Annotated[
        bool, typer.Option("--no-multicast-route", help="Do not change the multicast route.")
    ] = False,
    mtu: Annotated[
        int | None,
        typer.Option("--mtu", metavar="BYTES", show_default="the bridge's", help="MTU."),
    ] = None,
    no_hairpin: Annotated[
        bool,
        typer.Option("--no-hairpin", help="Do not let the container reach itself by a service."),
    ] = False,
    hostname: Annotated[
        list[str] | None,
        typer.Option(
            "--hostname",
            "-h",
            metavar="NAME",
            show_default="none",
            help="One more name for the container; may be repeated.",
        ),
    ] = None,
    without_dns: Annotated[
        bool, typer.Option("--without-dns", help="Give the container no name in the network.")
    ] = False,
    rewrite_hosts: Annotated[bool, typer.Option("--rewrite-hosts", hidden=True)] = False,
    add_host: Annotated[list[str] | None, typer.Option("--add-host", hidden=True)] = None,
    as_json: _Json = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Put a running container on the network."""
    if rewrite_hosts or add_host:
        print("weft: --rewrite-hosts, --add-host: the runtime writes /etc/hosts", file=sys.stderr)
    addresses, container = _split(words, "attach")
    body: dict[str, Any] = {
        "addresses": addresses,
        "ifname": name,
        "multicast_route": not no_multicast_route,
        "hairpin": not no_hairpin,
    }
    if bridge is not None:
        body["bridge"] = bridge
    if mtu is not None:
        body["mtu"] = mtu
    container, where, names = _locate(http_addr, container, netns, pid)
    with telling(http_addr, container):
        made = client.call_json(http_addr, "POST", _path(container), body | where, timeout_s=None)
    if without_dns or hostname or names:
        _name(http_addr, container, () if without_dns else (*(hostname or ()), *names))
    _warn_of_overlap(addresses, made["Bridge"])
    requested = made.pop("Requested")
    _print(made if as_json else requested, as_json=as_json)


@app.command(help=_DETACH)
def detach(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar=_WORDS, show_default=False, autocompletion=completion.attached),
    ] = None,
    *,
    netns: _Netns = None,
    pid: _Pid = None,
    name: _Name = "ethwe",
    everything: Annotated[
        bool, typer.Option("--all", help="Remove all addresses, and so the interface.")
    ] = False,
    as_json: _Json = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Take a container off the network."""
    addresses, container = _split(words, "detach")
    if netns is not None and pid is not None:
        raise ConfigError("--pid: --netns names the namespace already; give only one of them")
    query = [("addr", each) for each in addresses]
    query.append(("ifname", name))
    if everything:
        query.append(("all", "true"))
    if netns is not None or pid is not None:
        query.append(("netns", f"/proc/{pid}/ns/net" if netns is None else _absolute(netns)))
    text, container = container, _attached(http_addr, container)
    gone = client.call_json(http_addr, "DELETE", _path(container), query=query)
    _print(gone, as_json=as_json)
    if not everything and not addresses:
        _tell_what_is_left(http_addr, text, container, name, gone)


@app.command(help=_PS)
def ps(
    containers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CONTAINER]...", show_default="all", autocompletion=completion.attached
        ),
    ] = None,
    *,
    as_json: _Json = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """List all attachments."""
    rows = rows_of(client.call_json(http_addr, "GET", "/attach"))
    unknown: list[str] = []
    if containers:
        wanted = {text: meant(text, rows) for text in containers}
        unknown = [text for text, idents in wanted.items() if not idents]
        rows = [row for row in rows if any(row["Container"] in each for each in wanted.values())]
    if as_json:
        print(json.dumps(rows, indent=4))
    else:
        sys.stdout.write(listed(rows))
    if unknown:  # no error, since scripts test by this whether a container is attached
        print(f"weft: not attached here: {', '.join(unknown)}", file=sys.stderr)


@app.command(help=_AUDIT)
def audit(as_json: _Json = False, http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR) -> None:
    """Look for leftovers."""
    found = client.call_json(http_addr, "GET", "/audit")
    if as_json:
        print(json.dumps(found, indent=4))
    else:
        words = (
            ("Leaks", "leak"),
            ("Problems", "problem"),
            ("Unattached", "unattached"),
            ("Notes", "note"),
        )
        for key, word in words:
            for text in found[key]:
                print(f"{word}: {text}")
        if not any(found[key] for key, _ in words):
            print("nothing is left over")
    if found["Leaks"]:
        raise typer.Exit(EXIT_LEAKS)


@app.command("attach-bridge", help=_ATTACH_BRIDGE)
def attach_bridge(
    other: Annotated[str, typer.Argument(metavar="[BRIDGE]")] = "docker0",
    *,
    bridge: opt.NodeBridge = None,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Join another bridge to the network."""
    from weftnet.cli.commands.joining import await_verdict
    from weftnet.host.joined_bridges import join_bridges

    await_verdict(join_bridges(own_bridge(bridge, http_addr), other), http_addr)


@app.command("bridge-type")
def bridge_type(
    bridge: opt.NodeBridge = None, http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR
) -> None:
    """Print the type of the network's bridge; exit code 1 if there is no bridge."""
    from weftnet.host.joined_bridges import type_of_bridge

    print(type_of_bridge(own_bridge(bridge, http_addr)))


def _split(words: list[str] | None, command: str) -> tuple[list[str], str]:
    """Split arguments into addresses and the container, which comes last as in Weave Net."""
    addresses = [word for word in words or () if ADDRESS.fullmatch(word)]
    names = [word for word in words or () if word not in addresses]
    if not words or not names:
        raise ConfigError(f"{command}: no container given; see 'weft {command} --help'")
    if len(names) > 1:
        raise ConfigError(
            f'{command}: "{names[0]}" is not an address; give one container, after its addresses'
        )
    if names[0] != words[-1]:
        example = command_line("weft", command, *addresses, *names)
        raise ConfigError(f"{command}: the container comes last: {example}")
    parse_specs(addresses)
    return addresses, names[0]


def _warn_of_overlap(addresses: list[str], bridge: str) -> None:
    """Warn of fixed addresses that another route of this host covers."""
    specs = parse_specs(addresses)
    if not (fixed := [spec.address for spec in specs if isinstance(spec, FixedAddress)]):
        return
    from weftnet.host.foreign_routes import foreign_routes
    from weftnet.host.overlap import OverlapError, check_address

    routes = foreign_routes(bridge)
    for address in fixed:
        try:
            check_address(address, routes)
        except OverlapError as err:
            print(f"weft: warning: {err}", file=sys.stderr)


def _name(http_addr: str, container: str, names: Iterable[str]) -> None:
    """Give an attached container these names, unless the node does not serve names."""
    try:
        client.call(http_addr, "PUT", f"/name/{container}", [("fqdn", name) for name in names])
    except client.ApiError as err:
        if err.exit_code != client.EXIT_NOT_FOUND:
            raise


def _locate(
    http_addr: str, container: str, netns: str | None, pid: int | None
) -> tuple[str, dict[str, Any], tuple[str, ...]]:
    """Return a container's id, its part of the request, and the names that it has by itself."""
    from weftnet.containers.runtimes.names import UnknownContainerError, find
    from weftnet.linux.interface_names import check_container_id

    if netns is not None and pid is not None:
        raise ConfigError("--pid: --netns names the namespace already; give only one of them")
    if netns is not None:
        return check_container_id(container), {"netns": _absolute(netns)}, (container,)
    if pid is not None:
        return check_container_id(container), {"pid": pid}, (container,)
    try:
        found = find(container)
    except UnknownContainerError:
        if os.geteuid() != 0:  # other users do not see root's containers
            client.check_access(http_addr)
        raise
    return found.ident, {"netns": found.netns, "label": found.label}, found.names


def _absolute(path: str) -> str:
    """Return an absolute path, since the node has another working directory.

    The node itself resolves symbolic links.
    """
    return str(Path(path).absolute())


def _attached(http_addr: str, text: str) -> str:
    """Return an attached container's id from its id, the beginning of the id, or its name."""
    from weftnet.containers.runtimes.names import UnknownContainerError, check_name

    check_name(text)
    known: list[dict[str, Any]] = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    begins = _beginning(text, known)
    if text in begins:
        return text
    # only ids may be shortened: if web1 is gone, "web1" must not mean web10
    begins = {ident for ident in begins if MADE_ID.fullmatch(ident)}
    if len(begins) > 1:
        raise ConfigError(f'detach: "{text}" is the beginning of {len(begins)} ids; give more')
    if begins:
        return begins.pop()
    try:
        return _named(text, known)
    except UnknownContainerError:
        if "/" in text:
            raise
        # not attached, or gone before this node knew of the container: the node decides
        return text


def _tell_what_is_left(
    http_addr: str, text: str, container: str, ifname: str, gone: list[str]
) -> None:
    """Print the addresses left after a detach, or that the container was not attached."""
    rows = client.call_json(http_addr, "GET", "/attach")["Attachments"]
    left = [row for row in rows if (row["Container"], row["Interface"]) == (container, ifname)]
    if left:
        addresses = " ".join(left[0]["Addresses"])
        print(f"weft: {text} keeps {addresses}: weft detach --all {text}", file=sys.stderr)
    elif not gone:
        print(f"weft: not attached here: {text}", file=sys.stderr)  # no error: scripts repeat this


def meant(text: str, rows: list[dict[str, Any]]) -> set[str]:
    """Return the ids in ``rows`` that begin with ``text``, or else the one of that name."""
    from weftnet.containers.runtimes.names import UnknownContainerError

    if text == EXPOSE_ID:
        return {EXPOSE_ID}
    try:
        return _beginning(text, rows) or {_named(text, rows)}
    except UnknownContainerError:
        return set()


def _beginning(text: str, rows: list[dict[str, Any]]) -> set[str]:
    return {row["Container"] for row in rows if row["Container"].startswith(text)}


def _named(text: str, rows: list[dict[str, Any]]) -> str:
    """Return the id of the container named ``text``, by the rows or else by the runtimes.

    The rows still name a pod that is gone, if it was attached. A name without its namespace is
    looked up in the runtimes first, since another container may have it.

    Raises:
        UnknownContainerError: no container has this name.
        ConfigError: the name is invalid, or several containers have it.
    """
    from weftnet.containers.runtimes.names import UnknownContainerError, look_up

    labels: set[tuple[str, str]] = {
        (row["Container"], row["Label"]) for row in rows if row.get("Label")
    }
    whole = [ident for ident, label in labels if label == text]
    if len(whole) == 1:
        return whole[0]
    try:
        return look_up(text).ident
    except UnknownContainerError:
        short = [ident for ident, label in labels if label.rpartition("/")[2] == text]
        if len(found := whole or short) > 1:
            raise ConfigError(
                f'container "{text}": {len(found)} attachments have a pod\'s name like this; '
                "give the id that weft ps shows"
            ) from None
        if not found:
            raise
        return found[0]


def rows_of(attached: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the attachments in the node's answer, with the host's own first."""
    own = [{"Container": EXPOSE_ID, **attached["Expose"]}] if attached["Expose"]["Mac"] else []
    return own + list(attached["Attachments"])


def listed(rows: list[dict[str, Any]]) -> str:
    """Return the attachments as ``weft ps`` prints them: a line for each, on terminals a table."""
    if not is_terminal():
        return "".join(
            f"{_shown(row)} {' '.join((row['Mac'], *row['Addresses']))}\n" for row in rows
        )
    cells = [
        (_shown(row), row.get("Label", ""), row["Mac"], " ".join(row["Addresses"])) for row in rows
    ]
    return table(("CONTAINER", "NAME", "MAC", "ADDRESSES"), cells)


def _shown(row: dict[str, Any]) -> str:
    ident = str(row["Container"])
    return ident[:_ID_SHOWN_LEN] if MADE_ID.fullmatch(ident) else ident


def _path(container: str) -> str:
    return f"/attach/{container}"


def _print(found: Any, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(found, indent=4))
    elif found:
        print(" ".join(cidr.partition("/")[0] for cidr in found))
