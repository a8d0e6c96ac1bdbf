"""Implements the commands for host keys: ``weft invite``, ``members``, ``revoke`` and ``admin``.

Ref: docs/guides/encryption.md, docs/guides/members.md.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
import time
from pathlib import Path
from typing import Annotated

import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.go.durations import parse_duration
from weftnet.base.text import list_some
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.cli.member_outcomes import (
    conclude,
    explain_tokens,
    has_changed,
    note_unconfirmed,
    require_confirmed,
)
from weftnet.cli.member_requests import (
    SHOWN_MAX,
    is_interactive,
    list_hosts,
    member_list,
    post,
    rows_of,
    shown_key,
    with_role,
)
from weftnet.cli.secret_input import read_secret
from weftnet.cli.terminal import notify, table
from weftnet.contract.members import MemberRecord, MemberRole
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.options.common import DEFAULT_HTTP_ADDR

app = typer.Typer()
admin = typer.Typer(no_args_is_help=True)
app.add_typer(
    admin,
    name="admin",
    help="Appoint and remove admins, and lock the network. All subcommands except approve and "
    "new-root need the root key.",
)

_INVITE = """
Print the command by which another host joins this network. All traffic between the hosts is
then encrypted.

The first invitation makes this host the network's admin. The printed command contains a token,
which by default admits one host within 15 minutes. This node must be running when that host joins.
A token with several uses is printed without the command; pass it to weft launch --join-file.
Revoking any host invalidates all existing tokens.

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
  weft members --json | jq -r '.Members[] | select(.Reachable|not) | .Name'
"""

_REVOKE = """
Shut hosts out of the network, at once. Run it on an admin.

HOST is a nickname, a peer name or the beginning of a key, as in weft members. No host dials a
revoked host any more. All existing tokens of weft invite become invalid, so the host can
return only with a new token. Without --gone, you are asked on a terminal whether to free the
addresses of a host that was unreachable.

The command fails if some members have not confirmed within 5 s. Such a member is unreachable, or
its control process does not run. It goes on exchanging frames with the revoked host until it
reconnects to the network.

Examples:
  weft revoke host2
  weft revoke --gone host2 --json | jq .Changed
"""

_APPROVE = """
Admit hosts that have sent their keys, while a network moves from its password to host keys.

Without arguments, it lists the waiting hosts, and on a terminal asks whether to admit them. To
compare the keys, run weft status on each host.

Examples:
  weft admin approve
  weft admin approve --yes
  weft admin approve host2 host3
"""

_ADD = """
Appoint a member as an admin, which can invite and revoke. Without HOST, this host is appointed. If
all admins are lost, run the command on any member, with the root key.

Examples:
  weft admin add host2
  weft admin add --root-key /media/usb/weft-root.key
"""

_REMOVE = """
Remove an admin. Run it on another admin, which re-signs the records that the removed admin
has signed.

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
Let hosts with the password connect again. That includes revoked hosts that know the password. Run
it before you roll a host back to Weave Net.

Examples:
  weft admin unlock
"""

_NEW_ROOT = """
Replace a root key that is stolen or lost. This host disconnects from all others, and becomes the
only member of a new member list. Join each other host again with a token; addresses and containers
stay. If a network refuses this host, the command also lets the host start a separate network.

Examples:
  weft admin new-root
"""

_Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
_Gone = Annotated[
    bool,
    typer.Option(
        "--gone",
        help="The host will never come back: also free its addresses. A reachable host is "
        "refused. If a replacement has the same nickname, select the old host.",
    ),
]
_RootKey = Annotated[
    Path | None,
    typer.Option(
        "--root-key",
        metavar="FILE",
        help='File with the root key; "-" for standard input.',
        show_default="the file that the first weft invite has made on this host",
    ),
]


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
            show_default="all addresses of this host, and the public addresses of other members",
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
        count = post(http_addr, "cancel", **({"Tokens": tokens} if tokens else {}))
        print(json.dumps({"Cancelled": count}) if as_json else f"tokens cancelled: {count}")
        return
    in_hours = re.sub(r"^([0-9]{1,6}(\.[0-9]+)?)d", lambda days: f"{24 * float(days[1]):f}h", ttl)
    if (ttl_s := parse_duration(in_hours)) is None:
        raise OptionError("--ttl", f'"{ttl}" is not a duration; write it as 90s, 15m, 48h or 7d')
    made = post(http_addr, "invite", Uses=uses, TtlSeconds=ttl_s, Addresses=address or [])
    how = ["--join", made["Token"]] if uses == 1 else ["--join-file", "FILE"]
    command = shlex.join(["weft", "launch", "--detach", *how])
    if made["RootKeyFile"]:
        notify(
            "this host is now the network's admin. To replace it if it is lost, you need the root "
            f"key: move {made['RootKeyFile']} to a safe place"
        )
        _explain_migration(http_addr, asks=not as_json)
    if made["NeedsPassword"]:
        notify(
            "the network is unlocked: to connect to its hosts without a key, the new host needs "
            "the password too; add --password-file FILE"
        )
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
    found = post(http_addr, "tokens")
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
    """Print the remaining steps to move the network to host keys.

    There are such steps only if the network had peers before its first invite.
    """
    listed = member_list(http_addr)
    if listed["Locked"]:
        return
    waiting = with_role(listed, MemberRole.WAITING)
    if waiting and not _approve(http_addr, waiting, asks=asks):
        notify("admit them with 'weft admin approve'")
    if keyless := with_role(listed, MemberRole.KEYLESS):
        notify(f"these hosts need an update or a token: {list_hosts(keyless)}")
    notify("hosts without a key may still connect until you run 'weft admin lock'")


def _approve(http_addr: str, waiting: list[MemberRecord], *, asks: bool, yes: bool = False) -> bool:
    """Show the waiting hosts, and admit them if the user agrees. Return True if admitted."""
    lines = (f"  {shown_key(each.key)}  {list_hosts([each])}" for each in waiting)
    notify("these hosts have sent their keys:", *lines)
    if not (yes or (asks and is_interactive() and typer.confirm("Admit them?", err=True))):
        return False
    keys = [each.key for each in waiting]
    for at in range(0, len(keys), 500):  # the size of a request is limited
        post(http_addr, "approve", Hosts=keys[at : at + 500])
    notify(f"hosts admitted: {len(keys)}")
    return True


@app.command(help=_MEMBERS)
def members(as_json: opt.AsJson = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """List the members."""
    listed = member_list(http_addr)
    if as_json:
        print(json.dumps(listed, indent=4))
        return
    if not listed["Key"]:
        found = from_report(client.report(http_addr)[1])
        refused = (str(each) for each in found if each.code is WarningCode.NOT_A_MEMBER)
        notify(next(refused, "this network has no host keys; 'weft invite' begins to use them"))
        return

    def state(each: MemberRecord) -> str:
        if each.key == listed["Key"]:
            return "this host"
        if each.role in (MemberRole.REVOKED, MemberRole.LAPSED):
            return "-"
        if each.replaced:
            return "unreachable, replaced by a reinstallation?"
        return "reachable" if each.reachable else "unreachable"

    rows = [
        (printable(host.label) or "-", host.name, shown_key(host.key), host.role.value, state(host))
        for host in rows_of(listed)
    ]
    sys.stdout.write(table(("HOST", "NAME", "KEY", "ROLE", "STATE"), rows))
    if not listed["Locked"]:
        notify("the network is unlocked: hosts without a key may still connect")
    if listed["Tokens"]:
        notify(f"valid tokens of this host: {listed['Tokens']}")


@app.command(help=_REVOKE)
def revoke(
    hosts: Annotated[list[str], typer.Argument(metavar="HOST...", show_default=False)],
    *,
    gone: _Gone = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Revoke members."""
    outcome = post(http_addr, "revoke", Hosts=hosts, Gone=gone)
    if not as_json:
        sys.stdout.writelines(f"{printable(each)} is revoked\n" for each in outcome["Hosts"])
    if has_changed(outcome):
        explain_tokens()
    conclude(http_addr, outcome, hosts, gone=gone, as_json=as_json)
    require_confirmed(http_addr, outcome, "accept a revoked host")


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
        for each in post(http_addr, "approve", Hosts=hosts)["Hosts"]:
            print(f"{printable(each)} is a member")
    elif not (waiting := with_role(member_list(http_addr), MemberRole.WAITING)):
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
    outcome = post(http_addr, "admin/add", RootKey=_read_root(root_key, http_addr), Host=host)
    print(f"{printable(outcome['Hosts'][0])} is an admin")
    note_unconfirmed(outcome)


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
            help="Keep this host, which the removed admin invited. The invited hosts that you do "
            "not name are revoked. Repeatable.",
            show_default="all; with --revoke you are asked",
        ),
    ] = None,
    gone: _Gone = False,
    root_key: _RootKey = None,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Remove an admin."""
    if gone and not revoke:
        raise OptionError("--gone", "the host would stay a member; add --revoke")
    root = _read_root(root_key, http_addr)
    invited = post(http_addr, "admin/invited", Host=host, Gone=gone)["Hosts"]
    if keep is None and revoke:
        keep = _ask_which(invited)
    kept = None if keep in (None, ["all"]) else [] if keep == ["none"] else keep
    outcome = post(
        http_addr,
        "admin/remove",
        RootKey=root,
        Host=host,
        Revoke=revoke,
        Keep=kept,
        Gone=gone,
    )
    removed, *dropped = map(printable, outcome["Hosts"])
    if not as_json:
        print(f"{removed} is revoked" if revoke else f"{removed} is no admin any more")
        for each in map(printable, invited):
            print(f"{each} is revoked" if each in dropped else f"{each} stays a member")
    if (revoke or dropped) and has_changed(outcome):
        explain_tokens()
    conclude(http_addr, outcome, [host], gone=gone, as_json=as_json)
    require_confirmed(http_addr, outcome, "accept the removed admin's records")


def _ask_which(invited: list[str]) -> list[str]:
    """Return those hosts, invited by a revoked admin, that the user wants to keep as members."""
    if invited and not is_interactive():
        raise OptionError(
            "--keep",
            f"that admin has invited {list_some(invited, SHOWN_MAX)}, and a thief may have added "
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
    outcome = post(http_addr, "admin/lock", RootKey=_read_root(root_key, http_addr), Force=force)
    print("the network is locked: only hosts with a listed key connect")
    if force and outcome["Hosts"]:
        notify(f"locked out: {list_some(outcome['Hosts'], SHOWN_MAX)}")
    require_confirmed(http_addr, outcome, "accept hosts without a key")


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
    outcome = post(http_addr, "admin/unlock", RootKey=root, NoPassword=no_password)
    who = "all hosts" if no_password else "hosts with the password"
    print(f"the network is unlocked: {who} connect")
    note_unconfirmed(outcome)


@admin.command("new-root", help=_NEW_ROOT)
def new_root(yes: _Yes = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """Replace the root key."""
    question = "Disconnect this host from all others, until each has joined again?"
    if not (yes or (is_interactive() and typer.confirm(question, err=True))):
        raise ConfigError("the root key stays; add --yes to disconnect this host from all others")
    print(f"the new root key is {post(http_addr, 'admin/new-root')}; move it to a safe place")
    notify("join each other host again, with a token from 'weft invite'")


def _read_root(file: Path | None, http_addr: str) -> str:
    """Return the text of the root key; "" makes the node use its own key file.

    If this host reaches no other member, its member list may be out of date. The function then
    warns, and on a terminal asks whether to go on.
    """
    text = "" if file is None else read_secret(file, "--root-key")
    listed = member_list(http_addr)
    members = with_role(listed, MemberRole.ADMIN) + with_role(listed, MemberRole.MEMBER)
    others = [each for each in members if each.key != listed["Key"]]
    if others and not any(each.reachable for each in others):
        names = list_hosts(others)
        notify(f"this host reaches no other member, so its list may be out of date: {names}")
        if is_interactive() and not typer.confirm("Change it all the same?", err=True):
            raise ConfigError("nothing was changed")
    return text
