"""Implements ``weft set`` and ``weft reload``, which update the host's node.

They keep all stored settings that are not named.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.errors import OptionError
from weftnet.cli import options as opt
from weftnet.cli.hints import refuse_tokens, similar
from weftnet.cli.launch import converge, interrupts, runners, running, service
from weftnet.cli.launch.arguments import Words, given, options_of, parse, storable, typed_in
from weftnet.cli.launch.stored import PASSWORDS, Launch, Stored
from weftnet.cli.terminal import notify
from weftnet.cli.tree import ENV_FILE_VARIABLE
from weftnet.control.password import forgotten_password, refuse_peers, uses_host_keys
from weftnet.control.run_lock import not_detached
from weftnet.options.common import DEFAULT_CONTROL_SOCKET, DEFAULT_RANGE
from weftnet.options.declaration import POSITIONAL, declared
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import ONCE

app = typer.Typer()

_DECLARED: Final = declared(LaunchOptions)
_FIELDS: Final = {each.name: field for field, each in _DECLARED.items() if each.name != POSITIONAL}
#: The options of ``weft launch`` that ``weft set`` refuses, because they are not settings of the
#: host's own node.
_REFUSED: Final = (ONCE - {"no_password"}) | {
    *("standby", "password", "version", "print_peer_name", "kubernetes", "control_socket")
}

_SET = """
Change single options and peers of this host's node, and keep all others. It takes the options of
weft launch (see weft help options), and stores them in /etc/weft/weft.env. A running node restarts
without a pause in traffic. If the new node does not become ready, nothing changes.

Without arguments, show the node's current options, peers and variables.

Examples:
  weft set
  weft set --metrics-addr 0.0.0.0:6782
  weft set --unset metrics-addr --mtu 1376
  weft set 192.0.2.11 --remove-peer 192.0.2.10
"""

_RELOAD = """
Apply /etc/weft/weft.env and the installed release to a running node, without a pause in traffic.
weft.service and the package's upgrade run this command. It does not start a stopped node. It does
not touch a node that runs in the foreground, in a container, or from another installation.

Examples:
  weft reload
"""


@app.command("set", help=_SET, context_settings={"ignore_unknown_options": True})
def set_options(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST[:PORT]]...", help="Peers to add to the stored ones.", show_default=False
        ),
    ] = None,
    *,
    unset: Annotated[
        list[str] | None,
        typer.Option("--unset", metavar="OPTION", help="Remove this option. Repeatable."),
    ] = None,
    remove_peer: Annotated[
        list[str] | None,
        typer.Option("--remove-peer", metavar="HOST[:PORT]", help="Remove this peer. Repeatable."),
    ] = None,
    as_json: opt.AsJson = False,
) -> None:
    """Change single options and peers, or show them all."""
    _forget_variables()
    if not (words or unset or remove_peer):
        _show(as_json)
        return
    context = parse(words or [])
    options = options_of(context)
    if refused := _REFUSED & typed_in(context):
        raise OptionError(_DECLARED[min(refused)].name, "this is an option of weft launch only")
    refuse_tokens(options.peers or ())
    changes = _removals(unset or (), words or (), no_password=options.no_password)
    changes |= given(options, typed_in(context))
    with converge.one_at_a_time(DEFAULT_CONTROL_SOCKET):
        runner = _find_runner()
        idle = runners.for_start(DEFAULT_CONTROL_SOCKET, is_hosts_own=True)
        converge.keep_unstored(runner or idle)
        file = Stored()
        changes["peers"] = _peers(file, options.peers or (), remove_peer or ())
        launch = Launch(file, changes, keeps=True, no_password=options.no_password)
        _check_removals(launch, [field for field, each in changes.items() if not each])
        if launch.adds_peers(options):
            refuse_peers(launch.options())
        if runner is None:
            _check_encryption(launch)
        outcome = converge.update(launch, runner) if runner else converge.store(launch, idle)
    if as_json:
        outcome.print_json()


@app.command(help=_RELOAD)
def reload() -> None:
    """Apply the settings file and the installed release to the running node."""
    if (path := os.environ.get(ENV_FILE_VARIABLE)) and (main_pid := os.environ.get("MAINPID")):
        from weftnet.cli.launch.unit_reload import reload_unit

        # Exit successfully on SIGTERM. That signal means that the unit is being stopped, and an
        # error would leave the unit in the state "failed".
        with suppress(SystemExit), interrupts.unwinding():
            if not reload_unit(int(main_pid), Path(path)):
                raise typer.Exit(1)
        return
    service.enter_host_mounts()
    # Check without the lock first, because taking the lock would leave its directory behind.
    if _own_runner() is None:
        return
    _forget_variables()
    with converge.one_at_a_time(DEFAULT_CONTROL_SOCKET):
        if (runner := _own_runner()) is not None:
            converge.keep_unstored(runner)
            launch = Launch(Stored(), {}, keeps=True)
            outcome = converge.update(launch, runner)
            is_service = isinstance(runner, runners.Services) and service.hands_over(runner.units)
            if is_service and outcome.node == "kept":
                runner.replace(launch)  # the unit's ExecStart= may now name another installation


def _own_runner() -> runners.Runner | None:
    """Return the runner of the host's node; None if it is a process of another installation.

    The runner is the object that starts and replaces the node (:mod:`weftnet.cli.launch.runners`).
    """
    runner = runners.find_running(DEFAULT_CONTROL_SOCKET, is_hosts_own=True)
    if isinstance(runner, runners.Background) and runner.node is not None:
        return runner if runner.node.interpreter().parent == Path(sys.executable).parent else None
    return runner


def _find_runner() -> runners.Runner | None:
    """Return the runner of the host's node; None if the node is down.

    Raises:
        ConfigError: a node runs, but neither our units nor ``--detach`` started it.
    """
    runner = runners.find_running(DEFAULT_CONTROL_SOCKET, is_hosts_own=True)
    if runner is None and running.is_running(LaunchOptions()):
        node = running.find(DEFAULT_CONTROL_SOCKET)
        raise not_detached(node and node.pid)
    return runner


def _forget_variables() -> None:
    """Unset the caller's variables that set options, or the launch would treat them as changes."""
    for option in _DECLARED.values():
        if option.variable and not option.pod:
            os.environ.pop(option.variable, None)


def _removals(unset: Sequence[str], words: Sequence[str], *, no_password: bool) -> Words:
    """Map the field of each option to remove to an empty list of words.

    Raises:
        OptionError: ``unset`` names an unknown option.
    """
    names = [f"--{each.lstrip('-')}" for each in unset]
    for name in names:
        if name not in _FIELDS:
            meant = "".join(f"; did you mean {each}?" for each in similar(name, _FIELDS, ())[:1])
            raise OptionError("--unset", f"there is no option {name}{meant}")
    # Also remove each option that the user has typed. The parser drops --flag=false, so the stored
    # flag would otherwise stay. The caller adds the other typed options back with their new values.
    names += (word.partition("=")[0] for word in words)
    found = [_FIELDS[name] for name in names if name in _FIELDS]
    return {field: [] for field in (*found, *(PASSWORDS if no_password else ()))}


def _peers(file: Stored, added: Sequence[str], removed: Sequence[str]) -> list[str]:
    before = file.words().get("peers", [])
    for peer in removed:
        if peer not in before:
            notify(f"{service.WARNING}{peer} is no stored peer; weft forget removes other targets")
    return [each for each in dict.fromkeys([*before, *added]) if each not in removed]


def _check_removals(launch: Launch, fields: Sequence[str]) -> None:
    """Raise OptionError if a variable in weft.env would keep a removed option in effect."""
    for option in (_DECLARED[field] for field in fields if field not in ONCE):
        if not option.pod and launch.variables.get(option.variable):
            remedy = f"remove that from {launch.path}"
            raise OptionError(option.name, f"{option.variable} sets it; {remedy}")


def _check_encryption(launch: Launch) -> None:
    """Raise ConfigError if a stopped node would refuse to start because its password is gone."""
    options = launch.options()
    has_lost = launch.had_password() and not launch.has_password() and not uses_host_keys(options)
    if launch.once:
        raise OptionError("--no-password", "the node does not run; add it to weft launch --detach")
    if has_lost:
        raise forgotten_password(in_pod=False)


def _show(as_json: bool) -> None:
    """Print the options, peers and variables of the running node, or else the stored ones."""
    node = running.find(DEFAULT_CONTROL_SOCKET)
    if node is not None and node.note is not None:
        usual = storable(LaunchOptions(ipalloc_range=DEFAULT_RANGE))
        typed, own = node.note.typed, node.note.options
        words = {f: each for f, each in own.items() if f in typed or each != usual.get(f)}
        variables = node.settings.variables() if node.settings else []
    else:
        launch = Launch(file := Stored(), {}, keeps=True)
        words, variables = file.words(), launch.settings.variables()
        state = "does not run" if node is None else "has not recorded its launch"
        notify(f"the node {state}; these are the settings in {launch.path}")
    peers = words.pop("peers", [])
    words.pop("password", None)
    options = [word for each in words.values() for word in each]
    if as_json:
        is_running = running.is_running(LaunchOptions())
        found = {"Running": is_running, "Options": options, "Peers": peers, "Variables": variables}
        print(json.dumps(found))
    elif lines := [*map(shlex.quote, (*options, *peers)), *variables]:
        print(*lines, sep="\n")
    else:
        notify("all options have their defaults")
