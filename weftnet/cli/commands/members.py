"""Commands about host keys: invite, members, revoke, and admin with its subcommands.

Source of truth: docs/guides/encryption.md, docs/guides/members.md.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
import time
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError, OptionError, WeftError
from weftnet.base.go.durations import parse_duration
from weftnet.base.text import list_some
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.cli.secret_input import read_secret
from weftnet.cli.terminal import notify, table
from weftnet.contract.members import KEY_SHOWN_LEN, Role
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.options.common import DEFAULT_HTTP_ADDR

app = typer.Typer()
admin = typer.Typer(no_args_is_help=True)
app.add_typer(
    admin,
    name="admin",
    help="Appoint and remove admins, and lock the network. All but approve and new-root need the "
    "root key.",
)

_SHOWN_MAX: Final = 20

_INVITE = """
Print the command by which another host joins this network. All traffic between the hosts is then
encrypted.

The first invitation makes this host the network's admin. The token admits one host within 15
minutes, and this node has to run until then. A token with several uses is printed alone, for weft
launch --join-file. Any revocation ends all older tokens.

Examples:
  weft invite
  weft invite --uses 20 --ttl 2h > token
  weft invite --address gateway.example.org:16783
  weft invite --list
  weft invite --cancel 3fa1c09e55d2
"""

_MEMBERS = """
List the hosts that have a key, and those that are revoked.

Examples:
  weft members
  weft members --json | jq -r '.Members[] | select(.Reachable|not) | .NickName'
"""

_REVOKE = """
Shut hosts out of the network, at once. Run it on an admin.

HOST is a nickname, a peer name or the beginning of a key, as in weft members. The command fails if
some members have not confirmed within 5 s. Such a member is unreachable, or its control process
does not run; it goes on exchanging frames with the revoked host until it connects again.
All older tokens end, so a revoked host can return only with a new one. No host dials it any more,
and on a terminal you are asked whether to free its addresses.

Examples:
  weft revoke host2
"""

_APPROVE = """
Admit hosts that have sent their keys, while a network moves from its password to host keys.

Without arguments, it lists those hosts and asks on a terminal. Each host shows its own key in weft
status.

Examples:
  weft admin approve
  weft admin approve --yes
  weft admin approve host2 host3
"""

_ADD = """
Appoint a member as an admin, which can invite and revoke. By default that is this host, so the root
key replaces admins that are lost.

Examples:
  weft admin add host2
  weft admin add --root-key /media/usb/weft-root.key
"""

_REMOVE = """
Remove an admin. Run it on another admin, which signs again what the removed one has signed.

The host stays a member, as do the hosts that it invited. With --revoke it is shut out, and you
decide about each host that it invited.

Examples:
  weft admin remove host2
  weft admin remove --revoke laptop --keep host3 --keep host4
"""

_LOCK = """
Refuse all hosts without a listed key from now on; the password no longer admits anybody.

Examples:
  weft admin lock
"""

_UNLOCK = """
Let hosts with the password connect again, as before a rollback. That includes revoked hosts that
know the password.

Examples:
  weft admin unlock
"""

_NEW_ROOT = """
Replace a root key that is stolen or lost. This host leaves all others, and becomes the only member
of a new list. Join each other host again with a token; addresses and containers stay. On a host
that another network refuses, it founds a separate one.

Examples:
  weft admin new-root
"""

_Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
_RootKey = Annotated[
    Path | None,
    typer.Option(
        "--root-key",
        metavar="FILE",
        help='File with the root key; "-" for standard input.',
        show_default="the file that the first weft invite has made on this host",
    ),
]


class UnconfirmedError(WeftError):
    """A change that is made, but that some members have not confirmed."""


@app.command(help=_INVITE)
def invite(
    tokens: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ID]...", help="With --cancel: the tokens.", show_default="all"),
    ] = None,
    *,
    uses: Annotated[
        int, typer.Option("--uses", metavar="N", min=1, help="Number of hosts that may join.")
    ] = 1,
    ttl: Annotated[
        str,
        typer.Option("--ttl", metavar="DURATION", help="Lifetime of the token, such as 2h or 7d."),
    ] = "15m",
    address: Annotated[
        list[str] | None,
        typer.Option(
            "--address",
            metavar="HOST[:PORT]",
            help="Address or DNS name at which the new host reaches this one or another member. "
            "Repeatable.",
            show_default="all of this host's, and public ones of members",
        ),
    ] = None,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Cancel tokens of this host instead.")
    ] = False,
    list_them: Annotated[
        bool, typer.Option("--list", help="List the tokens of this host instead.")
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Make a token."""
    if tokens and not cancel:
        raise ConfigError("invite: only --cancel takes arguments; see 'weft invite --help'")
    if list_them and cancel:
        raise OptionError("--list", "cannot be combined with --cancel; omit one of them")
    if list_them:
        _list_tokens(http_addr, as_json=as_json)
        return
    if cancel:
        count = _post(http_addr, "cancel", **({"Tokens": tokens} if tokens else {}))
        print(json.dumps({"Cancelled": count}) if as_json else f"tokens cancelled: {count}")
        return
    in_hours = re.sub(r"^([0-9]{1,6}(\.[0-9]+)?)d", lambda days: f"{24 * float(days[1]):f}h", ttl)
    if (ttl_s := parse_duration(in_hours)) is None:
        raise OptionError("--ttl", f'"{ttl}" is not a duration; write it as 90s, 15m, 48h or 7d')
    made = _post(http_addr, "invite", Uses=uses, TtlSeconds=ttl_s, Addresses=address or [])
    how = ["--join", made["Token"]] if uses == 1 else ["--join-file", "FILE"]
    is_old = "Id" not in made  # a node of release 0.4 sends no settings
    command = shlex.join(["weft", "launch", "--detach", *(made["Options"] if is_old else ()), *how])
    if made["RootKeyFile"]:
        notify(
            "this host is now the network's admin. To replace it if it is lost, you need the root "
            f"key: move {made['RootKeyFile']} to a safe place"
        )
        _explain_migration(http_addr, asks=not as_json)
    if made.get("NeedsPassword"):
        notify(
            "the network is unlocked: to connect to its hosts without a key, the new host needs "
            "the password too; add --password-file FILE"
        )
    if made["Options"] and not is_old:
        notify(f"a host of release 0.4 also needs: {shlex.join(made['Options'])}")
    where = list_some(made["Addresses"], separator=" or ")
    if as_json:
        print(json.dumps({**made, "Command": command}, indent=4))
    elif uses == 1:
        notify(f"run this within {ttl} on the new host, which has to reach {where}:")
        print(command)
    else:
        notify(
            f"save the token in a FILE, and run this within {ttl} on up to {uses} hosts: {command}"
        )
        print(made["Token"])


def _list_tokens(http_addr: str, *, as_json: bool) -> None:
    found = _post(http_addr, "tokens")
    if as_json:
        print(json.dumps(found, indent=4))
        return
    rows = [
        (
            each["Id"],
            f"{each['Used']} of {each['Uses']}",
            time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(each["ExpiresAt"])),
            each["State"],
        )
        for each in found
    ]
    sys.stdout.write(table(("ID", "USED", "EXPIRES", "STATE"), rows))


def _explain_migration(http_addr: str, *, asks: bool) -> None:
    """Say what is left to do in a network that had peers before its first invitation."""
    listed = _list(http_addr)
    if listed["Locked"]:
        return
    waiting = _with_role(listed, Role.WAITING)
    if waiting and not _approve(http_addr, waiting, asks=asks):
        notify("admit them with 'weft admin approve'")
    if keyless := _with_role(listed, Role.KEYLESS):
        notify(f"these hosts need an update or a token: {_names(keyless)}")
    notify("hosts without a key may still connect until you run 'weft admin lock'")


def _approve(http_addr: str, waiting: list[Any], *, asks: bool, yes: bool = False) -> bool:
    """Show the waiting hosts, and admit them if the user agrees; return whether they are."""
    lines = (f"  {_shown(each['Key'])}  {_names([each])}" for each in waiting)
    notify("these hosts have sent their keys:", *lines)
    if not (yes or (asks and _is_interactive() and typer.confirm("Admit them?", err=True))):
        return False
    keys = [each["Key"] for each in waiting]
    for at in range(0, len(keys), 500):  # the size of a request is limited
        _post(http_addr, "approve", Hosts=keys[at : at + 500])
    notify(f"hosts admitted: {len(keys)}")
    return True


@app.command(help=_MEMBERS)
def members(as_json: opt.AsJson = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """List the members."""
    listed = _list(http_addr)
    if as_json:
        print(json.dumps(listed, indent=4))
        return
    if not listed["Key"]:
        found = from_report(client.report(http_addr)[1])
        refused = (str(each) for each in found if each.code is WarningCode.NOT_A_MEMBER)
        notify(next(refused, "this network has no host keys; 'weft invite' begins to use them"))
        return

    def state(each: dict[str, Any]) -> str:
        if each["Key"] == listed["Key"]:
            return "this host"
        if each["Role"] in (Role.REVOKED, Role.LAPSED):
            return "-"
        if each.get("Replaced"):
            return "unreachable, replaced by a reinstallation?"
        return "reachable" if each["Reachable"] else "unreachable"

    rows = [
        (
            printable(one["NickName"]) or "-",
            one["Name"],
            _shown(one["Key"]),
            one["Role"],
            state(one),
        )
        for one in listed["Members"]
    ]
    sys.stdout.write(table(("HOST", "NAME", "KEY", "ROLE", "STATE"), rows))
    if not listed["Locked"]:
        notify("the network is unlocked: hosts without a key may still connect")
    if listed["Tokens"]:
        notify(f"valid tokens of this host: {listed['Tokens']}")


@app.command(help=_REVOKE)
def revoke(
    hosts: Annotated[list[str], typer.Argument(metavar="HOST...", show_default=False)],
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Revoke members."""
    outcome = _post(http_addr, "revoke", Hosts=hosts)
    if as_json:
        print(json.dumps(outcome, indent=4))
    else:
        sys.stdout.writelines(f"{printable(each)} is revoked\n" for each in outcome["Hosts"])
    _explain_tokens(outcome)
    _offer_addresses(http_addr, outcome, asks=not as_json)
    _require_confirmed(http_addr, outcome, "accept a revoked host")


def _explain_tokens(outcome: dict[str, Any]) -> None:
    # a node of release 0.4 does not have the key
    if old := list_some(outcome.get("OldAdmins", ["this host"]), _SHOWN_MAX):
        notify(
            "all tokens from before the revocation have ended, except on admins of release 0.4; "
            f"run 'weft invite --cancel' on {old}"
        )
    else:
        notify(
            "all tokens from before the revocation have ended, on every admin; make new ones with "
            "'weft invite'"
        )


def _offer_addresses(http_addr: str, outcome: dict[str, Any], *, asks: bool) -> None:
    """Free the addresses of revoked hosts if the user agrees, or else name the command."""
    for name in outcome.get("Owners", ()):
        host = printable(next(each for each in outcome["Hosts"] if each.startswith(name)))
        question = f"Free the addresses of {host}? Only if its containers never come back"
        if asks and _is_interactive() and typer.confirm(question, err=True):
            sys.stdout.write(client.call(http_addr, "DELETE", f"/peer/{name}"))
        else:
            notify(f"{host} still owns addresses; if it never comes back, run 'weft rmpeer {name}'")


@admin.command(help=_APPROVE)
def approve(
    hosts: Annotated[
        list[str] | None, typer.Argument(metavar="[HOST]...", show_default="all that wait")
    ] = None,
    yes: _Yes = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Admit waiting hosts."""
    if hosts:
        for each in _post(http_addr, "approve", Hosts=hosts)["Hosts"]:
            print(f"{printable(each)} is a member")
    elif not (waiting := _with_role(_list(http_addr), Role.WAITING)):
        notify("no host waits for approval; see 'weft members'")
    elif not _approve(http_addr, waiting, asks=True, yes=yes):
        raise ConfigError("no host was admitted; name the hosts, or add --yes")


@admin.command(help=_ADD)
def add(
    host: Annotated[str, typer.Argument(metavar="[HOST]", show_default="this host")] = "",
    root_key: _RootKey = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Appoint an admin."""
    outcome = _post(http_addr, "admin/add", RootKey=_read_root(root_key, http_addr), Host=host)
    print(f"{printable(outcome['Hosts'][0])} is an admin")
    _note_unconfirmed(outcome)


@admin.command(help=_REMOVE)
def remove(
    host: Annotated[str, typer.Argument(metavar="HOST", show_default=False)],
    *,
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Also revoke the host, as when it is stolen.")
    ] = False,
    keep: Annotated[
        list[str] | None,
        typer.Option(
            "--keep",
            metavar="HOST|all|none",
            help="A host that it invited, and that stays a member; the others do not. Repeatable.",
            show_default="all; with --revoke you are asked",
        ),
    ] = None,
    root_key: _RootKey = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Remove an admin."""
    root = _read_root(root_key, http_addr)
    invited = _post(http_addr, "admin/invited", Host=host)["Hosts"]
    if keep is None and revoke:
        keep = _ask_which(invited)
    kept = None if keep in (None, ["all"]) else [] if keep == ["none"] else keep
    outcome = _post(http_addr, "admin/remove", RootKey=root, Host=host, Revoke=revoke, Keep=kept)
    removed, *dropped = map(printable, outcome["Hosts"])
    print(f"{removed} is revoked" if revoke else f"{removed} is no admin any more")
    for each in map(printable, invited):
        print(f"{each} is revoked" if each in dropped else f"{each} stays a member")
    if revoke or dropped:
        _explain_tokens(outcome)
    _offer_addresses(http_addr, outcome, asks=True)
    _require_confirmed(http_addr, outcome, "accept the removed admin's records")


def _ask_which(invited: list[str]) -> list[str]:
    """Return the hosts of a revoked admin that the user wants to keep."""
    if invited and not _is_interactive():
        raise OptionError(
            "--keep",
            f"that admin has invited {list_some(invited, _SHOWN_MAX)}, and a thief may have added "
            "some; name those that stay, or give all or none",
        )
    return [each for each in invited if typer.confirm(f"Keep {printable(each)}?", err=True)]


@admin.command(help=_LOCK)
def lock(
    force: Annotated[
        bool, typer.Option("--force", help="Lock even if that shuts out hosts without a key.")
    ] = False,
    root_key: _RootKey = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Lock the network."""
    outcome = _post(http_addr, "admin/lock", RootKey=_read_root(root_key, http_addr), Force=force)
    print("the network is locked: only hosts with a listed key connect")
    if force and outcome["Hosts"]:
        notify(f"locked out: {list_some(outcome['Hosts'], _SHOWN_MAX)}")
    _require_confirmed(http_addr, outcome, "accept hosts without a key")


@admin.command(help=_UNLOCK)
def unlock(
    no_password: Annotated[
        bool, typer.Option("--no-password", help="Let any host connect, unencrypted.")
    ] = False,
    root_key: _RootKey = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Unlock the network."""
    root = _read_root(root_key, http_addr)
    outcome = _post(http_addr, "admin/unlock", RootKey=root, NoPassword=no_password)
    who = "all hosts" if no_password else "hosts with the password"
    print(f"the network is unlocked: {who} connect")
    _note_unconfirmed(outcome)


@admin.command("new-root", help=_NEW_ROOT)
def new_root(yes: _Yes = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """Replace the root key."""
    question = "Disconnect this host from all others, until each has joined again?"
    if not (yes or (_is_interactive() and typer.confirm(question, err=True))):
        raise ConfigError("the root key stays; add --yes to disconnect this host from all others")
    print(f"the new root key is {_post(http_addr, 'admin/new-root')}; move it to a safe place")
    notify("join each other host again, with a token from 'weft invite'")


def _read_root(file: Path | None, http_addr: str) -> str:
    """Return the root key's text, "" for the node's own file; ask first if the list may be old."""
    text = "" if file is None else read_secret(file, "--root-key")
    listed = _list(http_addr)
    members = _with_role(listed, Role.ADMIN) + _with_role(listed, Role.MEMBER)
    others = [each for each in members if each["Key"] != listed["Key"]]
    if others and not any(each["Reachable"] for each in others):
        notify(
            f"this host reaches no other member, so its list may be out of date: {_names(others)}"
        )
        if _is_interactive() and not typer.confirm("Change it all the same?", err=True):
            raise ConfigError("nothing was changed")
    return text


def _require_confirmed(http_addr: str, outcome: dict[str, Any], risk: str) -> None:
    if error := outcome.get("WriteError"):
        notify(f"this host enforces the change, but has yet to store it: {printable(error)}")
    if not (missing := outcome["Unconfirmed"]):
        return
    old = {_names([each]) for each in _list(http_addr)["Members"] if each.get("Replaced")}
    named = [f"{one} (replaced by a reinstallation?)" if one in old else one for one in missing]
    raise UnconfirmedError(
        f"not confirmed by {printable(list_some(named, _SHOWN_MAX))}; until their control "
        f"process runs and connects to an informed member, they {risk}. Revoke those that are "
        "gone for good"
    )


def _note_unconfirmed(outcome: dict[str, Any]) -> None:
    if missing := outcome["Unconfirmed"]:
        notify(f"not confirmed by {list_some(missing, _SHOWN_MAX)}, which get it when they connect")


def _list(http_addr: str) -> Any:
    return _call(http_addr, "GET", "/members")


def _post(http_addr: str, path: str, **body: object) -> Any:
    return _call(client.sockets_of(http_addr), "POST", f"/members/{path}", body)


def _call(http_addr: str, method: str, path: str, body: object = None) -> Any:
    try:
        return client.call_json(http_addr, method, path, body)
    except client.ApiError as err:
        if err.status != HTTPStatus.NOT_FOUND:
            raise
        raise ConfigError(
            "the running node is of a release without this command; restart it"
        ) from err


def _with_role(listed: dict[str, Any], role: Role) -> list[Any]:
    return [each for each in listed["Members"] if each["Role"] == role]


def _names(rows: list[Any]) -> str:
    return printable(list_some([f"{one['Name']}({one['NickName']})" for one in rows], _SHOWN_MAX))


def _shown(key: str) -> str:
    return key[:KEY_SHOWN_LEN] or "-"


def _is_interactive() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()
