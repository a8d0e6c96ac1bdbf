"""Implements ``weft set`` and ``weft reload``, which update the host's node.

They keep all stored settings that are not named.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError, OptionError
from weftnet.cli import options as opt
from weftnet.cli import pod
from weftnet.cli.hints import refuse_tokens, similar
from weftnet.cli.launch import converge, running, service, split_units
from weftnet.cli.launch.arguments import Words, given, options_of, parse, storable, typed_in
from weftnet.cli.launch.request import UNSTORED, Request
from weftnet.cli.launch.stored import PASSWORDS, Edit, Launch, Stored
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
weft launch (see weft help options), and stores them in /etc/weft/weft.env. A running node replaces
its processes without a pause in traffic. If the new ones do not become ready, nothing changes.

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
not touch a node that runs from another installation.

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
    if is_change := words or unset or remove_peer:
        pod.refuse_in_pod("set")
    _forget_variables()
    if not is_change:
        _show(as_json)
        return
    context = parse(words or [])
    options = options_of(context)
    if refused := _REFUSED & typed_in(context):
        raise OptionError(_DECLARED[min(refused)].name, "this is an option of weft launch only")
    refuse_tokens(options.peers or ())
    changes = _removals(unset or (), words or (), no_password=options.no_password)
    changes |= given(options, typed_in(context))

    def edited(stored: Stored | None, own_words: Sequence[str] = ()) -> Launch:
        before = Launch(stored, Edit(), own_words).before.get("peers", [])
        if options.peers or remove_peer:
            changes["peers"] = _peers(before, options.peers or (), remove_peer or ())
        launch = Launch(stored, Edit(changes, no_password=options.no_password), own_words)
        _check_removals(launch, [field for field, each in changes.items() if not each])
        if launch.adds_peers(options):
            refuse_peers(launch.options())
        return launch

    with converge.one_at_a_time(DEFAULT_CONTROL_SOCKET):
        if (found := _find_node()) is None or (outcome := _update(*found, edited)) is None:
            if running.is_running(LaunchOptions()):
                raise not_detached(None)
            _check_encryption(launch := edited(Stored()))
            outcome = converge.store(launch)
    if as_json:
        outcome.print_json()


@app.command(help=_RELOAD)
def reload() -> None:
    """Apply the settings file and the installed release to the running node."""
    pod.refuse_in_pod("reload")
    is_in_unit = ENV_FILE_VARIABLE in os.environ and "MAINPID" in os.environ
    if not is_in_unit:
        service.enter_host_mounts()
        _forget_variables()
        if split_units.replace():
            return
    if (found := _find_node()) is None:
        if is_in_unit:
            raise ConfigError("the node has ended, or has another --control-socket; restart it")
        return
    node, control_socket = found
    if not is_in_unit and service.runs(node.pid):
        if service.hands_over():  # only the unit knows which installation the node is to run
            Launch(Stored(), Edit()).options()  # a mistake in the file gets its own exit code
            service.reload()
            notify("the node runs the installed release with its settings; see weft status")
            return
    elif not is_in_unit:
        is_ours = node.interpreter().parent == Path(sys.executable).parent
        if not is_ours or not (node.takes_requests or node.is_in_background()):
            return
    _update(node, control_socket, lambda file, words: Launch(file, Edit(), words), is_in_unit)


def _find_node() -> tuple[running.Node, Path] | None:
    """Return the host's node and its control socket, which the stored options may name."""
    if (node := running.find(path := DEFAULT_CONTROL_SOCKET)) is None:
        with suppress(ConfigError):
            path = options_of(parse(Stored().file.arguments)).control_socket
            node = running.find(path)
    return None if node is None else (node, path)


def _update(
    node: running.Node,
    control_socket: Path,
    edited: Callable[[Stored | None, Sequence[str]], Launch],
    is_in_unit: bool = False,
) -> converge.Outcome | None:
    """Have the node apply the result of ``edited``, which gets its file and its own arguments.

    Returns None if the node ends before it takes the request.
    """
    with converge.turn_at(node, control_socket, dict(os.environ)) as turn:
        if turn is None:
            return None
        settings = turn.greeting.note.settings
        path = settings.path if settings else ""
        stored = Stored(Path(path) if is_in_unit else None) if path else None
        launch = edited(stored, turn.greeting.words)
        request = Request(launch.edit, moves=is_in_unit or node.is_in_background())
        outcome = converge.update(launch, turn, request, node.note, is_service=False)
    if launch.changed() and not path:
        notify(
            f"{service.WARNING}the node has its options from its command line, so this change "
            "lasts only until it stops; make it there too"
        )
    return outcome


def _forget_variables() -> None:
    """Unset the caller's variables that configure a node, since only the node's own ones count."""
    for name in {*os.environ, *UNSTORED} - {*converge.node_environ()}.difference(UNSTORED):
        os.environ.pop(name, None)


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


def _peers(before: Sequence[str], added: Sequence[str], removed: Sequence[str]) -> list[str]:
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
        launch = Launch(Stored(), Edit())
        words, variables = launch.before, launch.settings.variables()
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
