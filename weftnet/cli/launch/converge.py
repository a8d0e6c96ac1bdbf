"""Brings a host's node to new settings, for ``weft launch --detach``, ``set`` and ``reload``.

The command starts a node that does not run. A running node changes itself, so the command only asks
its supervisor (:mod:`weftnet.cli.launch.request`), and prints the result.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli.launch import launcher, service
from weftnet.cli.launch.change_checks import check_start, not_applied
from weftnet.cli.launch.request import UNSTORED, Request, Turn, taking_turn
from weftnet.cli.launch.running import Node, Note
from weftnet.cli.launch.stored import Edit, Launch
from weftnet.cli.terminal import notify
from weftnet.cli.tree import ENV_FILE_VARIABLE
from weftnet.contract.warnings import WarningCode
from weftnet.control.password import VARIABLE, find_password
from weftnet.control.run_lock import CHANGE_NAME, RunLock, not_detached
from weftnet.options import shared
from weftnet.options.declaration import declared
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import Change
from weftnet.state.key_files import KeyFiles

KEPT: Final = "the node is already running with these options; see weft status"


class Outcome(msgspec.Struct, rename="pascal"):
    """What a command has changed, as ``--json`` prints it."""

    changed: bool = False
    node: Literal["started", "restarted", "kept", "stopped"] = "kept"
    joined: bool = False
    added: list[str] = []
    removed: list[str] = []

    def record(self, changes: Sequence[Change]) -> None:
        """Add changes of options, peers and variables to the outcome."""
        self.added += (each.text for each in changes if each.is_added)
        self.removed += (each.text for each in changes if not each.is_added)
        self.changed |= bool(changes)

    def record_join(self, has_joined: bool) -> None:
        """Record whether the host has joined by a token."""
        self.joined = has_joined
        self.changed |= has_joined

    def print_json(self) -> None:
        """Print the outcome on standard output."""
        print(msgspec.json.encode(self).decode())


def one_at_a_time(control_socket: Path) -> AbstractContextManager[None]:
    """Keep other commands from starting or changing this node during the block."""
    return RunLock(control_socket, CHANGE_NAME).in_turn(
        lambda pid: notify(f"waiting for another command that changes the node (pid {pid})")
    )


def node_environ() -> dict[str, str]:
    """Return this process's variables for a node, without those that a launch stores as options.

    Call this before a :class:`Launch` has set the variables of the settings file.
    """
    of_options = {each.variable for each in declared(LaunchOptions).values() if not each.pod}
    return {name: value for name, value in os.environ.items() if name not in of_options}


def start(launch: Launch, environ: dict[str, str]) -> tuple[Outcome, str]:
    """Start a node that does not run, and store its options. Raises ConfigError.

    Returns the outcome, and a line about how long the node will run. A background node gets the
    variables in ``environ``.
    """
    is_service = bool(launch.path) and service.exists()
    launch.check_state_stays(is_running=False)
    outcome = _announce(launch, Outcome(changed=True, node="started"), is_service=is_service)
    try:
        with launch.undoing() as undo:
            summary = _start_service(launch) if is_service else _start_background(launch, environ)
            undo.pop_all()
    except ConfigError:
        _explain_failure(launch)
        if launch.changed() and launch.had_options():
            notify(f"the node did not start, so {launch.path} stays as it was")
        raise
    refused = not_applied(launch.options(), launch.explicit())
    _save(launch, [each.subject for each in refused])
    _warn_of_password(launch)
    outcome.changed |= bool(launch.path) and service.enable()
    if refused:
        raise ConfigError(f"the node runs, but {refused[0]}")
    return outcome, summary


def _start_service(launch: Launch) -> str:
    launch.save(with_once=True)
    # The node renames Weave Net's state file, so allow the unit to write to that directory.
    adopted = launch.options().adopt_db
    with service.writing_to(Path(adopted).parent if adopted else None):
        service.start()
    return "the node is running, and starts at every boot; see weft status"


def _start_background(launch: Launch, environ: dict[str, str]) -> str:
    words = ["--no-stored-options", *launch.once, *launch.arguments]
    variables = launch.variables | environ | launch.settings.to_environ()
    with suppress(ConfigError):  # with a read-only root, the node runs without a file
        launch.save(with_once=True)
        if launch.path:
            words, variables = [], environ | {ENV_FILE_VARIABLE: launch.path}
    log = launcher.start(words, variables)
    return f"the node runs until weft stop or the next boot, and logs to {log}; see weft status"


@contextmanager
def turn_at(node: Node, control_socket: Path, environ: dict[str, str]) -> Iterator[Turn | None]:
    """Wait until the node takes a request; yield None if it ends instead.

    A node of 0.6.0 is first replaced by this release. Raises ConfigError.
    """
    if not node.takes_requests:
        is_in_unit = ENV_FILE_VARIABLE in environ and environ.get("MAINPID") == str(node.pid)
        notify("replacing the node by this release, which may take a quarter of a minute")
        if is_in_unit or node.is_in_background():
            from weftnet.cli.launch import succession

            succession.replace(node, environ, is_in_unit=is_in_unit)
        elif service.runs(node.pid):
            service.reload()
        else:
            raise not_detached(node.pid)
    with taking_turn(control_socket) as turn:
        yield turn


def update(
    launch: Launch, turn: Turn, request: Request, before: Note | None, *, is_service: bool
) -> Outcome:
    """Have the running node apply ``launch``. ``before`` is its note when the command began.

    Raises:
        ConfigError: an option is invalid, or the new processes did not get ready.
    """
    own = turn.greeting.note.settings
    assert own is not None
    if own.path not in ("", launch.path):
        raise ConfigError(
            f"the node has its options from {own.path}; run this command in the namespaces of its "
            "launch, and with the same --control-socket"
        )
    launch.check_state_stays(is_running=True)
    if own.path and launch.stored is not None and launch.changed():
        launch.stored.check_writable()  # the next change or start would undo one that is not stored
    outcome = _announce(launch, Outcome(), is_service=is_service)
    if further := [e for e in own.changes_to(launch.settings) if e not in launch.changes()]:
        notify("applying to the running node:", *map(str, further))
        outcome.record(further)
    if own.path != launch.path:  # the node could not store its options at its start
        request.edit = Edit(launch.after, keeps=False, no_password=launch.edit.no_password)
    result = turn.ask(request)
    if result.outdated:
        notify(f"changed since the node's start: {', '.join(result.outdated)}")
    if result.error and not result.refused:
        stays = f", and {launch.path} stays as it was" if launch.path and launch.changed() else ""
        state = "the previous node runs"
        try:
            wait_for_api(turn.greeting.note.value("http_addr"))
        except client.NodeUnreachableError:
            state = "the previous control has not returned yet"
        notify(f"the change has failed; {state}{stays}")
        _explain_failure(launch)
        raise ConfigError(result.error)
    if own.path != launch.path:
        _save(launch, result.refused)
    elif not result.is_stored and launch.changed():
        try:
            launch.save(result.refused)
        except ConfigError as err:
            raise ConfigError(f"the node runs with the change, but {err}; repeat it") from err
    if result.error:
        raise ConfigError(result.error)
    if result.is_restarted or turn.greeting.note != before:
        outcome.changed, outcome.node = True, "restarted"
        _warn_of_password(launch)
        notify("the node has restarted with these settings; see weft status")
    else:
        wait_for_api(launch.options().http_addr)
        notify(KEPT)
    return outcome


def store(launch: Launch) -> Outcome:
    """Change only the stored options, for a node that does not run. Raises ConfigError."""
    check_start(launch.options(), launch.explicit(), "" if launch.changed() else launch.path)
    launch.check_state_stays(is_running=False)
    from weftnet.control.kept_options import keep_options  # its imports take a while

    names = {declared(LaunchOptions)[field].name for field in launch.changed()}
    if refused := [each for each in keep_options(launch.options())[1] if each.subject in names]:
        raise ConfigError(str(refused[0]))
    outcome = _announce(launch, Outcome(node="stopped"), is_service=False)
    if outcome.changed:
        launch.save()
    notify("the node does not run; 'weft launch --detach' starts it with these options")
    return outcome


def wait_for_api(http_addr: str) -> None:
    """Wait for the API of a node whose control may be starting. Raises NodeUnreachableError."""
    if http_addr:
        client.get(http_addr, "/status")


def _explain_failure(launch: Launch) -> None:
    """Raise an error that names the settings file, if the mistake is there.

    The checks run only after a failure, because they would slow down every start and change.
    """
    if not launch.changed():
        check_start(launch.options(), launch.explicit(), launch.path)


def _announce(launch: Launch, outcome: Outcome, *, is_service: bool) -> Outcome:
    """Print the changes to the file and the variables that are not stored; record the changes.

    Raises:
        ConfigError: the service would lack the caller's password.
    """
    stored = launch.variables
    unstored = [name for name in UNSTORED if os.environ.get(name, "") not in ("", stored.get(name))]
    if is_service and VARIABLE in unstored:
        raise ConfigError(
            "--detach: the service needs the password at every boot; write it into a file and "
            "give --password-file"
        )
    for message in launch.describe(is_stored=True):
        notify(*message)
    for word in _keep_shared(launch):
        notify(f"a member keeps {word}, until you give another value")
    effect = "does not reach the service" if is_service else "counts only for this launch"
    for name in unstored if launch.path else ():
        notify(f"{service.WARNING}{name} {effect}; set it in {launch.path}")
    outcome.record(launch.changes())
    return outcome


def _keep_shared(launch: Launch) -> list[str]:
    """Return the shared options that are dropped from the file but that a member keeps using.

    Shared options are those that a joining host takes from its inviter
    (:mod:`weftnet.options.shared`). Each is returned as ``--name=value``.
    """
    dropped = set(launch.changed()).intersection(shared.FIELDS) - launch.explicit()
    files = KeyFiles(launch.options().db_prefix)
    names = {declared(LaunchOptions)[field].name for field in dropped}
    return [f"{name}={value}" for name, value in shared.read(files.shared).items() if name in names]


def _save(launch: Launch, refused: Sequence[str]) -> None:
    try:
        launch.save(refused)
    except ConfigError as err:  # as in a container with a read-only root
        notify(f"{service.WARNING}{err}; give the options again at the next launch")


def _warn_of_password(launch: Launch) -> None:
    with suppress(ConfigError):  # the node may be able to read files that this process cannot
        for each in find_password(launch.options().password_file, os.environ).warnings:
            if each.code is not WarningCode.NO_PASSWORD:
                notify(f"{service.WARNING}{each}")
