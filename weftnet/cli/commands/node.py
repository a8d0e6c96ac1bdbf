"""Implements ``weft status``, ``report``, ``connect``, ``forget`` and ``stop``.

These commands act on a running node. All except ``stop`` use its HTTP API.

Ref: docs/reference/scripting.md#output.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Annotated, Final

import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError
from weftnet.cli import client, completion
from weftnet.cli import options as opt
from weftnet.cli.terminal import highlight, is_terminal, notify, table
from weftnet.options.common import DEFAULT_CONTROL_SOCKET, DEFAULT_HTTP_ADDR

EXIT_NOT_READY: Final = 1
PARTS: Final = ("targets", "connections", "paths", "peers", "ipam", "dns")
NOT_RUNNING: Final = "Weave is not running (ignore on Kubernetes)."

app = typer.Typer()

_STATUS = """
Show the status of the node. Exits with 1 while the node is not ready.

Examples:
  weft status
  weft status connections
  weft status ipam
  weft status dns
  weft status peers --json | jq '.[].NickName'
  weft status --svg > network.svg
"""

_REPORT = """
Show a detailed report: connections, MAC addresses, counters. Prints tables on a terminal, otherwise
JSON.

Examples:
  weft report
  weft report --json | jq .Counters
  weft report -f '{{range .Router.Peers}}{{.NickName}} {{end}}'
"""

_CONNECT = """
Connect to more hosts of this network. The node reconnects to them whenever a connection is lost.
To add a new host to the network, see weft invite.

Examples:
  weft connect 192.0.2.11
  weft connect host2 host3:6783
  weft connect 2001:db8::11 '[2001:db8::12]:6783'
  weft connect --replace 192.0.2.11
"""

_FORGET = """
Stop reconnecting to peers. Name the peers as weft status targets lists them. Established
connections stay open.

Examples:
  weft forget 192.0.2.11
"""

_STOP = """
Stop the node on this host. The bridge stays and containers remain attached.

DNS stops too. Until the node runs again, the network's names do not resolve on this host, and
containers that have the node as their DNS server (weft dns-args) cannot resolve any name.

Examples:
  weft stop
"""

_Peers = Annotated[list[str] | None, typer.Argument(metavar="HOST[:PORT]...", show_default=False)]


@app.command(help=_STATUS)
def status(
    part: Annotated[
        str,
        typer.Argument(
            metavar=f"[{'|'.join(PARTS)}]", show_default=False, autocompletion=lambda: list(PARTS)
        ),
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    as_svg: Annotated[
        bool, typer.Option("--svg", help="Print a diagram of the network as SVG.")
    ] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Show the status of the node."""
    if as_svg:
        if part or as_json:
            raise ConfigError("--svg: cannot be combined with --json or a section of the status")
        response = client.check(client.get(http_addr, "/ui/picture.svg"))
        sys.stdout.write(response.text)
        return
    if part not in ("", *PARTS):
        raise ConfigError(f"status: no section {part!r}; use {', '.join(PARTS)} or nothing")
    path = f"/status/{part}" if part else "/status"
    response = client.get(http_addr, path, client.JSON if as_json else "text/plain")
    if response.status != 503:
        try:
            client.check(response)
        except client.ApiError as err:
            raise ConfigError(f"status: {err}; see 'weft status --help'") from err
    if as_json:
        print(response.text)
    elif part == "dns" and is_terminal():
        sys.stdout.write(_names_table(http_addr, response.text))
    elif part == "connections" and is_terminal() and (rows := _connections_table(http_addr)):
        sys.stdout.write(rows)
    else:
        sys.stdout.write(highlight(response.text if part else f"\n{response.text}\n"))
    if not response.is_success:
        raise typer.Exit(EXIT_NOT_READY)


def _connections_table(http_addr: str) -> str:
    """Return the connections as a table; "" if the node's records cannot be decoded."""
    import shutil

    import msgspec

    from weftnet.cli.connection_table import connection_table
    from weftnet.contract.status import ConnectionRecord, PeerPath

    # The response has the connections even if its status is 503. Weave Net has no paths.
    own = client.get(http_addr, "/status/connections", client.JSON)
    others = client.get(http_addr, "/status/paths", client.JSON)
    try:
        connections = msgspec.json.decode(own.text, type=list[ConnectionRecord])
        paths = msgspec.json.decode(
            "[]" if others.status == 404 else others.text, type=list[PeerPath]
        )
    except msgspec.DecodeError:
        return ""
    return connection_table(connections, paths, shutil.get_terminal_size().columns, time.time())


def _names_table(http_addr: str, lines: str) -> str:
    """Return the records of ``/status/dns`` with headings, and nicknames in place of peer names."""
    # The response has the peers even if its status is 503.
    peers = json.loads(client.get(http_addr, "/status/peers", client.JSON).text)
    nicks = {each["Name"]: printable(each["NickName"]) for each in peers}
    rows = [
        (name, address, "".join(owner), nicks.get(peer) or peer)
        for name, address, *owner, peer in map(str.split, lines.splitlines())
    ]
    return table(("NAME", "ADDRESS", "CONTAINER", "HOST"), rows)


@app.command(help=_REPORT)
def report(
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON, also on a terminal.")
    ] = False,
    template: Annotated[
        str | None,
        typer.Option(
            "-f",
            "--format",
            metavar="TEMPLATE",
            help="Format the report with a Go template. The template can use the JSON fields, and "
            "the keywords len, json, range and if.",
        ),
    ] = None,
    pkt_debug: Annotated[
        bool,
        typer.Option(
            "--pkt-debug", help="Show which frames the kernel forwards, and which the router."
        ),
    ] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Show a detailed report."""
    if pkt_debug and (as_json or template is not None):
        raise ConfigError(
            "--pkt-debug: only prints a table; for its data use .Forwarders of --json"
        )
    if template is not None:
        if as_json:
            raise ConfigError(
                "--format: cannot be used with --json; the template {{json .}} prints all as JSON"
            )
        text = _formatted(http_addr, template)
        sys.stdout.write(text if text.endswith("\n") else f"{text}\n")
        return

    text, decoded = client.report(http_addr)
    if as_json or not (pkt_debug or sys.stdout.isatty()):  # scripts written for Weave Net read JSON
        sys.stdout.write(text + "\n")
        return
    from weftnet.cli.render import print_paths, print_report
    from weftnet.contract.report import from_json

    (print_paths if pkt_debug else print_report)(from_json(decoded))


def _formatted(http_addr: str, template: str) -> str:

    response = client.get(http_addr, "/report", query=[("format", template)])
    try:
        client.check(response)
    except client.ApiError as err:
        hint = "" if response.status == 400 else "; field names are those of weft report --json"
        raise ConfigError(f"--format: {err}{hint}") from err
    return response.text


@app.command(help=_CONNECT)
def connect(
    peers: _Peers = None,
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="Forget all peers that were given before. With no HOST, the node then has no "
            "given peers.",
        ),
    ] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Connect to more peers."""
    if not peers and not replace:
        raise ConfigError("connect: no peer; name at least one, as in: weft connect 192.0.2.11")
    form = [("peer", peer) for peer in peers or ()]
    client.call(http_addr, "POST", "/connect", [*form, ("replace", "true")] if replace else form)


@app.command(help=_FORGET)
def forget(
    peers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="HOST[:PORT]...", show_default=False, autocompletion=completion.targets
        ),
    ] = None,
    *,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Stop reconnecting to peers."""
    if not peers:
        raise ConfigError("forget: no peer; name one or more from weft status targets")
    from weftnet.mesh.endpoints import same_spelling

    targets = set(map(same_spelling, client.get(http_addr, "/status/targets").text.splitlines()))
    client.call(http_addr, "POST", "/forget", [("peer", peer) for peer in peers])
    if unknown := [peer for peer in peers if same_spelling(peer) not in targets]:
        notify(f"not among the targets: {', '.join(unknown)}")


@app.command(help=_STOP)
def stop(control_socket: opt.ControlSocket = DEFAULT_CONTROL_SOCKET) -> None:
    """Stop the node."""
    from weftnet.cli import pod
    from weftnet.cli.commands.stop import refuse_if_container, refuse_if_unsupervised
    from weftnet.cli.commands.stop import stop as stop_launched

    pod.refuse_in_pod("stop")
    refuse_if_container(control_socket)
    if not stop_launched(control_socket, lambda line: print(line, file=sys.stderr)):
        refuse_if_unsupervised(control_socket)
        print(NOT_RUNNING, file=sys.stderr)
