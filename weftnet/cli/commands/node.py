"""Commands that talk to a running node: status, report, connect, forget, stop.

All but stop use the HTTP API. Heavy imports wait until a command needs them. Source of truth:
docs/protocol/node.md#commands.
"""

from __future__ import annotations

import sys
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client, completion
from weftnet.cli.terminal import marked
from weftnet.control.options import common as opt

EXIT_NOT_READY: Final = 1
PARTS: Final = ("targets", "connections", "peers", "ipam", "dns")
NOT_RUNNING: Final = "Weave is not running (ignore on Kubernetes)."

app = typer.Typer()

_STATUS = """
Show the node's state. The exit code is 1 while the node is not ready.

Examples:

  weft status

  weft status connections

  weft status ipam

  weft status dns

  weft status peers --json | jq '.[].NickName'

  weft status --svg > network.svg
"""

_REPORT = """
Show the whole report: connections, MAC addresses, counters. Prints tables on a terminal, else JSON.

Examples:

  weft report

  weft report --json | jq .Counters

  weft report -f '{{range .Router.Peers}}{{.NickName}} {{end}}'
"""

_CONNECT = """
Connect to more routers, and stay connected. With --replace connect only to these.

Examples:

  weft connect 192.0.2.11

  weft connect host2 host3:6783

  weft connect --replace 192.0.2.11
"""

_FORGET = """
Stop connecting to these routers, named as in weft status targets. Present connections stay open.

Examples:

  weft forget 192.0.2.11
"""

_STOP = """
Stop the node that weft launch started here. Bridge and containers stay as they are.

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
        bool, typer.Option("--svg", help="Print a picture of the network, as weft ui shows it.")
    ] = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Show the node's state."""
    if as_svg:
        if part or as_json:
            raise ConfigError("--svg: the picture shows everything; leave out --json and the part")
        answer = client.check(client.get(http_addr, "/ui/picture.svg"))
        sys.stdout.write(answer.text)
        return
    if part not in ("", *PARTS):
        raise ConfigError(f"status: no part {part!r}; use {', '.join(PARTS)} or nothing")
    path = f"/status/{part}" if part else "/status"
    answer = client.get(http_addr, path, client.JSON if as_json else "text/plain")
    if answer.status != 503:
        try:
            client.check(answer)
        except client.ApiError as err:
            raise ConfigError(f"status: {err}; see 'weft status --help'") from err
    if as_json:
        print(answer.text)
    else:
        sys.stdout.write(marked(answer.text if part else f"\n{answer.text}\n"))
    if not answer.is_success:
        raise typer.Exit(EXIT_NOT_READY)


@app.command(help=_REPORT)
def report(
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the whole report as JSON.")
    ] = False,
    template: Annotated[
        str | None,
        typer.Option(
            "-f",
            "--format",
            metavar="TEMPLATE",
            show_default="none",
            help="Print by this Go template, with the JSON's fields and len, json, range, if.",
        ),
    ] = None,
    ways: Annotated[
        bool,
        typer.Option("--pkt-debug", help="Show which frames the kernel and the router carry."),
    ] = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Show the whole report."""
    if ways and (as_json or template is not None):
        raise ConfigError("--pkt-debug: prints a table; leave it out, and read .Forwarders")
    if template is not None:
        if as_json:
            raise ConfigError(
                "--format: cannot be used with --json; the template {{json .}} prints all as JSON"
            )
        text = _formatted(http_addr, template)
        sys.stdout.write(text if text.endswith("\n") else f"{text}\n")
        return

    text, decoded = client.report(http_addr)
    if as_json or not (ways or sys.stdout.isatty()):  # scripts written for Weave Net read JSON
        sys.stdout.write(text + "\n")
        return
    from weftnet.cli.render import print_report, print_ways

    (print_ways if ways else print_report)(decoded)


def _formatted(http_addr: str, template: str) -> str:

    answer = client.get(http_addr, "/report", query=[("format", template)])
    try:
        client.check(answer)
    except client.ApiError as err:
        hint = "" if answer.status == 400 else "; field names are those of weft report --json"
        raise ConfigError(f"--format: {err}{hint}") from err
    return answer.text


@app.command(help=_CONNECT)
def connect(
    peers: _Peers = None,
    *,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Forget all other targets. Without a peer, forget all."),
    ] = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Connect to more routers."""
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
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Stop connecting to routers."""
    if not peers:
        raise ConfigError("forget: no peer; name one or more from weft status targets")
    targets = client.get(http_addr, "/status/targets").text.splitlines()
    client.call(http_addr, "POST", "/forget", [("peer", peer) for peer in peers])
    if unknown := [peer for peer in peers if peer not in targets]:
        print(f"weft: not among the targets: {', '.join(unknown)}", file=sys.stderr)


@app.command(help=_STOP)
def stop(control_socket: opt.ControlSocket = opt.DEFAULT_CONTROL_SOCKET) -> None:
    """Stop the node."""
    from weftnet.cli.commands.stop import refuse_if_served
    from weftnet.cli.commands.stop import stop as stop_launched

    if not stop_launched(control_socket, lambda line: print(line, file=sys.stderr)):
        refuse_if_served(control_socket)
        print(NOT_RUNNING, file=sys.stderr)
