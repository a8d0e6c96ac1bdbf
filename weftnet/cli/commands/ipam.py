"""Implements ``weft prime`` and ``weft rmpeer``, the commands for IP address management.

Ref: docs/reference/scripting.md#output, docs/protocol/addresses.md#take-over.
"""

from __future__ import annotations

import json
import sys
from typing import Annotated, Any
from urllib.parse import quote

import typer

from weftnet.base.errors import ConfigError, WeftError
from weftnet.cli import client, completion
from weftnet.cli import options as opt
from weftnet.cli.terminal import notify
from weftnet.cli.waiting import reporting_waits
from weftnet.contract.members import MemberRole
from weftnet.options.common import DEFAULT_HTTP_ADDR

app = typer.Typer()

_PRIME = """
Wait until IP address allocation is ready. If the address ring is not initialised yet, this starts
the consensus among the peers.

Afterwards containers get addresses without waiting. Exits with 1 if --timeout expires first.

Examples:
  weft prime
  weft prime --timeout 60
"""

_RMPEER = """
Reclaim the addresses of peers that are gone for good. Name the peers as weft status ipam
lists them.

Run it on one host only, once for each peer. A reachable peer is refused without --force, because
addresses that it still uses would be allocated twice. To remove a running node, run weft reset on
its host; on Kubernetes, delete its Node.

Examples:
  weft rmpeer host3
  weft rmpeer ce:03:00:00:00:03 ce:04:00:00:00:04
  weft rmpeer host3 --json
"""

#: States of a connection whose peer is unreachable.
_UNREACHABLE = ("connecting", "failed", "retrying")

Timeout = Annotated[
    float | None,
    typer.Option(
        "--timeout", metavar="SECONDS", min=0, show_default="no limit", help="Maximum time to wait."
    ),
]


@app.command(help=_PRIME)
def prime(
    timeout: Timeout = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Wait until the address ring is initialised."""
    query = [] if timeout is None else [("timeout", f"{timeout:g}")]
    limit_s = None if timeout is None else timeout + client.TIMEOUT_S
    try:
        with reporting_waits(http_addr, ""):
            client.call(http_addr, "GET", "/ring", query=query, timeout_s=limit_s)
    except client.ApiError as err:
        raise ipam_error("prime", err) from err


@app.command(help=_RMPEER)
def rmpeer(
    peers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME|NICK...", show_default=False, autocompletion=completion.unreachable_peers
        ),
    ] = None,
    *,
    force: Annotated[
        bool, typer.Option("--force", help="Reclaim the addresses even if the peer is reachable.")
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Reclaim the addresses of dead peers."""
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
        text = ""
        try:
            query = [("force", "true")] if force else []
            text = client.call(http_addr, "DELETE", f"/peer/{quote(peer, safe=':')}", query=query)
        except client.ApiError as err:
            failed = True
            error = str(ipam_error(f"rmpeer: {peer}", err))
        if as_json:
            gained = int(text.split()[0]) if text else 0
            print(json.dumps({"Peer": peer, "TakenOver": gained, "Error": error}))
        elif error is None:
            sys.stdout.write(text)
            if text.startswith("0 "):
                notify(f"no peer {peer} owns addresses; see weft status ipam")
            if name := _listed_member(http_addr, peer):
                remedy = f"run 'weft revoke {name}' on an admin"
                notify(f"the key of {peer} is still valid; {remedy}")
            for target in _failing_targets(http_addr):
                print(
                    f"{target} is unreachable, but this node keeps retrying; if that was {peer}, "
                    f"run on every host: weft forget {target}",
                    file=sys.stderr,
                )
        else:
            notify(str(error))
    if failed:
        raise typer.Exit(1)


def _listed_member(http_addr: str, peer: str) -> str:
    """Return the peer name of ``peer`` if it is an unreachable member of a locked network.

    A locked network accepts only the host keys in its member list, and this peer's key is still
    valid there. Returns "" in any other case.
    """
    try:
        listed = client.call_json(http_addr, "GET", "/members")
    except WeftError:
        return ""
    for each in listed["Members"] if listed["Network"] and listed["Locked"] else ():
        is_dead = each["Role"] in (MemberRole.ADMIN, MemberRole.MEMBER) and not each["Reachable"]
        if is_dead and peer in (each["Name"], each.get("RenamedTo") or each["NickName"]):
            return str(each["Name"])
    return ""


def _failing_targets(http_addr: str) -> list[str]:
    """Return the node's connection targets that are unreachable."""
    try:
        return silent_targets(client.report(http_addr)[1]["Router"])
    except WeftError:
        return []


def silent_targets(router: dict[str, Any]) -> list[str]:
    """Return the unreachable targets in a report, except the node's own address."""
    from weftnet.mesh.connection.close_reason import CloseReason
    from weftnet.mesh.endpoints import host_of, same_spelling

    down = {
        each["Address"]
        for each in router["Connections"] or ()
        if each["State"] in _UNREACHABLE and each["Error"] != CloseReason.OURSELF
    }
    down |= set(map(host_of, down))
    return [target for target in router["Targets"] or () if same_spelling(target) in down]


def ipam_error(what: str, err: WeftError) -> WeftError:
    """Convert an error response of an IPAM endpoint into the error of a command.

    A 404 means that the node runs without IPAM.
    """
    if getattr(err, "exit_code", 1) == client.EXIT_NOT_FOUND:
        return ConfigError(
            f"{what}: this node does not allocate addresses (it has no --ipalloc-range)"
        )
    return ConfigError(f"{what}: {err}")
