"""Commands about the address range that routers divide among them: prime, rmpeer.

Source of truth: docs/protocol/node.md#commands, docs/protocol/addresses.md#take-over.
"""

from __future__ import annotations

import json
import sys
from typing import Annotated, Any
from urllib.parse import quote

import typer

from weftnet.base.errors import ConfigError, WeftError
from weftnet.cli import client, completion
from weftnet.cli.patience import telling
from weftnet.control.options import common as opt

app = typer.Typer()

_PRIME = """
Wait until the address range is divided among the routers. If no router has started the division,
start it.

Afterwards containers get addresses without waiting. Exit code 1 if --timeout passes before.

Examples:

  weft prime

  weft prime --timeout 60
"""

_RMPEER = """
Take over the addresses of routers that never come back, named as in weft status ipam.

Run it on one host, once per router. A router that can be reached is refused without --force, since
addresses that it still uses would be given out twice. To remove a running router, run weft reset on
its host.

Examples:

  weft rmpeer host3

  weft rmpeer ce:03:00:00:00:03 ce:04:00:00:00:04

  weft rmpeer host3 --json
"""

#: States of a connection whose peer does not answer.
_SILENT = ("connecting", "failed", "retrying")

Timeout = Annotated[
    float | None,
    typer.Option(
        "--timeout", metavar="SECONDS", min=0, show_default="no limit", help="Longest time to wait."
    ),
]


@app.command(help=_PRIME)
def prime(
    timeout: Timeout = None,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Wait until the range is divided."""
    query = [] if timeout is None else [("timeout", f"{timeout:g}")]
    limit_s = None if timeout is None else timeout + client.TIMEOUT_S
    try:
        with telling(http_addr, ""):
            client.call(http_addr, "GET", "/ring", query=query, timeout_s=limit_s)
    except client.ApiError as err:
        raise explained("prime", err) from err


@app.command(help=_RMPEER)
def rmpeer(
    peers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME|NICK...", show_default=False, autocompletion=completion.lost_owners
        ),
    ] = None,
    *,
    force: Annotated[
        bool, typer.Option("--force", help="Take over even from a router that can be reached.")
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = opt.DEFAULT_HTTP_ADDR,
) -> None:
    """Take over dead routers' addresses."""
    if not peers:
        raise ConfigError("rmpeer: no peer; name those that weft status ipam calls unreachable")
    for peer in peers:
        if peer in ("", ".", "..") or "/" in peer:
            raise ConfigError(
                f"rmpeer: {peer!r} is not a peer's name; give one from weft status ipam"
            )
    failed = False
    for peer in peers:
        error = None
        said = ""
        try:
            query = [("force", "true")] if force else []
            said = client.call(http_addr, "DELETE", f"/peer/{quote(peer, safe=':')}", query=query)
        except client.ApiError as err:
            failed = True
            error = str(explained(f"rmpeer: {peer}", err))
        if as_json:
            gained = int(said.split()[0]) if said else 0
            print(json.dumps({"Peer": peer, "TakenOver": gained, "Error": error}))
        elif error is None:
            sys.stdout.write(said)
            if said.startswith("0 "):
                print(
                    f"weft: no router {peer} owns addresses; see weft status ipam", file=sys.stderr
                )
            for target in _still_dialled(http_addr):
                print(
                    f"{target} does not answer, but this node keeps dialling; if that was {peer}, "
                    f"run on every host: weft forget {target}",
                    file=sys.stderr,
                )
        else:
            print(f"weft: {error}", file=sys.stderr)
    if failed:
        raise typer.Exit(1)


def _still_dialled(http_addr: str) -> list[str]:
    """Return the peers that this node was told to connect to and that do not answer."""
    try:
        return silent_targets(client.report(http_addr)[1]["Router"])
    except WeftError:
        return []


def silent_targets(router: dict[str, Any]) -> list[str]:
    """Return a report's targets that do not answer, without the node itself."""
    from weftnet.mesh.connection.close_reason import CloseReason

    silent = {
        each["Address"]
        for each in router["Connections"] or ()
        if each["State"] in _SILENT and each["Error"] != CloseReason.OURSELF
    }
    silent |= {address.rpartition(":")[0] for address in silent}
    return [target for target in router["Targets"] or () if target in silent]


def explained(what: str, err: WeftError) -> WeftError:
    """Return the node's refusal as an error of a command.

    A request that the node does not know means that it runs without IPAM.
    """
    if getattr(err, "exit_code", 1) == client.EXIT_NOT_FOUND:
        return ConfigError(
            f"{what}: this node gives out no addresses (--static, or --ipalloc-range is empty)"
        )
    return ConfigError(f"{what}: {err}")
