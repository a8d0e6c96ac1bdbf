"""Handles the node's response to a change of the member list, such as a revocation.

The functions free the addresses of revoked hosts, say which tokens have become invalid, and name
the members that have not confirmed the change. ``outcome`` is always the decoded response.

Ref: docs/guides/members.md#revoke-a-host.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.text import list_some
from weftnet.cli import client
from weftnet.cli.member_requests import (
    SHOWN_MAX,
    is_interactive,
    member_list,
    rows_of,
    shown_key,
)
from weftnet.cli.terminal import notify
from weftnet.contract.advice import DOUBLE_ALLOCATION
from weftnet.contract.members import MemberRole


class UnconfirmedError(WeftError):
    """The change has been made, but some members have not confirmed it."""


def has_changed(outcome: dict[str, Any]) -> bool:
    """Return whether a command has changed the member list."""
    return len(outcome["Unchanged"]) < len(outcome["Hosts"])


def conclude(
    http_addr: str, outcome: dict[str, Any], typed: list[str], *, gone: bool, as_json: bool
) -> None:
    """Free the revoked hosts' addresses if the user wants, and report whether anything changed.

    ``typed`` are the host names on the command line.
    """
    owners, freed = outcome["Owners"], set()
    try:
        for name in owners:
            if _free_addresses(http_addr, outcome, name, gone=gone, as_json=as_json):
                freed.add(name)
    finally:  # report the revocation even if freeing the addresses fails
        is_changed = has_changed(outcome) or bool(freed)
        if as_json:
            unfreed = [each for each in owners if each not in freed]
            print(json.dumps({**outcome, "Owners": unfreed, "Changed": is_changed}, indent=4))
    if not is_changed:
        hosts = printable(list_some(outcome["Hosts"], SHOWN_MAX))
        notify(f"nothing has changed, and no token has ended: this was done before for {hosts}")
    if gone and not has_changed(outcome):
        _note_successors(http_addr, typed)


def _free_addresses(
    http_addr: str, outcome: dict[str, Any], name: str, *, gone: bool, as_json: bool
) -> bool:
    """Free a revoked host's addresses if the user wants that; return whether they are free."""
    host = printable(next(each for each in outcome["Hosts"] if each.startswith(name)))
    is_asked = not as_json and is_interactive()
    question = f"Free the addresses of {host}? Only if its containers never come back"
    was_reachable = name in outcome["Connected"]
    if was_reachable or not (gone or (is_asked and typer.confirm(question, err=True))):
        notify(
            f"{host} still owns addresses; stop its containers, and only then run "
            f"'weft rmpeer {name}', since {DOUBLE_ALLOCATION}"
        )
        return False
    try:
        taken = client.call(http_addr, "DELETE", f"/peer/{name}")
    except client.ApiError as err:
        raise ConfigError(f"{host} is revoked, but still owns addresses: {err}") from err
    if not as_json:
        sys.stdout.write(taken)
    return True


def _note_successors(http_addr: str, typed: list[str]) -> None:
    """Print the members that have one of the typed names, but that ``--gone`` has not revoked."""
    wanted = {each.lower() for each in typed}
    for each in rows_of(member_list(http_addr)):
        is_named = wanted & {each.name, each.current_nick.lower()}
        if is_named and each.role in (MemberRole.ADMIN, MemberRole.MEMBER):
            notify(
                f"{printable(str(each))} has taken that host's place, and stays a member; to "
                f"select it, give its key {shown_key(each.key)}"
            )


def explain_tokens() -> None:
    """Print which tokens a revocation has invalidated."""
    notify(
        "all tokens from before the revocation have ended, on every admin; make new ones with "
        "'weft invite'"
    )


def require_confirmed(http_addr: str, outcome: dict[str, Any], risk: str) -> None:
    """Raise UnconfirmedError if some members have not confirmed the change.

    ``risk`` says what those members still do, such as "accept a revoked host".
    """
    if error := outcome["WriteError"]:
        notify(f"this host enforces the change, but has yet to store it: {printable(error)}")
    if not (missing := outcome["Unconfirmed"]):
        return
    old = {str(each) for each in rows_of(member_list(http_addr)) if each.replaced}
    named = [f"{one} (replaced by a reinstallation?)" if one in old else one for one in missing]
    raise UnconfirmedError(
        f"not confirmed by {printable(list_some(named, SHOWN_MAX))}; until their control "
        f"process runs and connects to an informed member, they {risk}. Run 'weft doctor' on "
        "them; only if one is gone for good, revoke it"
    )


def note_unconfirmed(outcome: dict[str, Any]) -> None:
    """Name the members that have not confirmed a change."""
    if missing := outcome["Unconfirmed"]:
        notify(f"not confirmed by {list_some(missing, SHOWN_MAX)}, which get it when they connect")
