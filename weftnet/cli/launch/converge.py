"""Brings a host's node to new settings, for ``weft launch --detach``, ``set`` and ``reload``.

The command compares the running node's settings with the wanted ones (a :class:`Launch`). It then
starts the node, replaces it by a handover, or leaves it alone. If a replacement fails, the stored
options stay as they were, and the previous node keeps running. A :data:`Runner` does the actual
start or replacement, through systemd or as a background process.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import fields
from pathlib import Path
from typing import Final, Literal

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli.launch import interrupts, service
from weftnet.cli.launch.runners import Runner, Services
from weftnet.cli.launch.stored import Launch
from weftnet.cli.terminal import notify
from weftnet.contract.warnings import NodeWarning, WarningCode, from_report
from weftnet.control.password import VARIABLE, find_password
from weftnet.control.run_lock import CHANGE_NAME, REPLACE_NAME, RunLock
from weftnet.options import shared
from weftnet.options.declaration import declared
from weftnet.options.env_file import WITHOUT_OPTION
from weftnet.options.node import LaunchOptions, RouterOptions
from weftnet.options.settings import Change
from weftnet.options.variables import SECRETS
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import LockRecord, PasswordRecord

#: The variables that a launch may take from its caller, and never stores.
_UNSTORED: Final = (*SECRETS, *WITHOUT_OPTION)
KEPT: Final = "the node is already running with these options; see weft status"
_KEPT_FOR_CONTAINERS: Final = ("name", "ipalloc_range", "ipalloc_default_subnet")
_START_S: Final = 30.0
_POLL_S: Final = 0.1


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


@contextmanager
def one_at_a_time(control_socket: Path) -> Iterator[None]:
    """Keep other commands from changing this node during the block, and wait for those running.

    Read the stored options only within the block.
    """

    def explain(pid: int) -> None:
        notify(f"waiting for another command that changes the node (pid {pid})")

    with RunLock(control_socket, CHANGE_NAME).in_turn(explain):
        # Also wait for a running systemctl reload, which takes only this lock.
        with RunLock(control_socket, REPLACE_NAME).in_turn(explain):
            pass
        yield


def start(launch: Launch, runner: Runner) -> Outcome:
    """Start a node that does not run, and store its options. Raises ConfigError."""
    _check_units(launch, runner)
    launch.check_state_stays(is_running=False)
    outcome = _announce(launch, runner, Outcome(changed=True, node="started"))
    try:
        with interrupts.unwinding(), _storing(launch):
            runner.start(launch)
    except ConfigError:
        # Check the settings file only after a failure, because the checks would slow down
        # every start.
        if not launch.changed():
            _check(launch, runner)
        elif launch.had_options():
            notify(f"the node did not start, so {launch.path} stays as it was")
        raise
    return outcome


def update(launch: Launch, runner: Runner) -> Outcome:
    """Restart the running node if it differs from ``launch``, and store the options.

    Raises:
        ConfigError: an option is invalid, or the new node did not get ready.
    """
    _check_units(launch, runner)
    own = None if runner.node is None else runner.node.settings
    if own is not None and own.path != launch.path:
        raise ConfigError(
            f"the node has its options from {own.path or 'its command line'}; run this command in "
            "the namespaces of its launch, and with the same --control-socket"
        )
    changes = [] if own is None else own.changes_to(launch.settings)
    launch.check_state_stays(is_running=True)
    # The containers that kept the node from applying an option may have gone meanwhile.
    outdated = [*runner.outdated(launch), *(each.subject for each in _not_applied(launch))]
    if own is not None and not changes and not outdated:
        outcome = _announce(launch, runner, Outcome())
        _save_or_warn(launch)
        wait_for_api(launch.options().http_addr)
        notify(KEPT)
        return outcome
    _check(launch, runner)
    outcome = _announce(launch, runner, Outcome(changed=True, node="restarted"))
    if further := [each for each in changes if each not in launch.changes()]:
        notify("applying to the running node:", *map(str, further))
        outcome.record(further)
    if outdated:
        notify(f"changed since the node's start: {', '.join(outdated)}")
    _replace(launch, runner)
    check_applied(launch)
    notify("the node has restarted with these settings; see weft status")
    return outcome


def store(launch: Launch, runner: Runner) -> Outcome:
    """Change only the stored options, for a node that does not run. Raises ConfigError."""
    _check_units(launch, runner)
    _check(launch, runner)
    launch.check_state_stays(is_running=False)
    from weftnet.control.kept_options import keep_options  # its imports take a while

    names = {declared(LaunchOptions)[field].name for field in launch.changed()}
    if refused := [each for each in keep_options(launch.options())[1] if each.subject in names]:
        raise ConfigError(str(refused[0]))
    outcome = _announce(launch, runner, Outcome(node="stopped"))
    if outcome.changed:
        launch.save()
    notify("the node does not run; 'weft launch --detach' starts it with these options")
    return outcome


def check_applied(launch: Launch) -> None:
    """Raise ConfigError if the node has kept another value of an option for its containers.

    The refused value is not stored, or it would take effect at some later start.
    """
    if refused := _not_applied(launch):
        launch.save_without({each.subject for each in refused})
        raise ConfigError(f"the node runs, but {refused[0]}")


def _not_applied(launch: Launch) -> list[NodeWarning]:
    """Return the running node's warnings of :mod:`weftnet.control.kept_options`."""
    http_addr = launch.options().http_addr
    if http_addr and not launch.explicit().isdisjoint(_KEPT_FOR_CONTAINERS):
        with suppress(client.NodeUnreachableError, client.ApiError):  # a broken node is replaced
            found = from_report(client.report(http_addr)[1])
            return [e for e in found if e.code is WarningCode.SETTINGS_NOT_APPLIED and e.subject]
    return []


def keep_unstored(runner: Runner) -> None:
    """Replace this process's unstored variables by those of the running background node.

    A replacement then keeps them; an example is a password that was given in WEAVE_PASSWORD.
    """
    node = None if isinstance(runner, Services) else runner.node
    own = {} if node is None else node.environ()
    from_file = node.settings.values if node and node.settings else {}
    for name in _UNSTORED:
        os.environ.pop(name, None)
        if name in own and name not in from_file:
            os.environ[name] = own[name]


def wait_for_api(http_addr: str) -> None:
    """Wait for the API of a node that may still be starting. Raises NodeUnreachableError."""
    deadline = time.monotonic() + _START_S
    while http_addr:
        try:
            client.get(http_addr, "/status")
        except client.NodeUnreachableError:
            if time.monotonic() > deadline:
                raise
            time.sleep(_POLL_S)
        else:
            return


def _replace(launch: Launch, runner: Runner) -> None:
    notify("restarting the node, which may take a quarter of a minute")
    with interrupts.uninterrupted():
        try:
            with _storing(launch):
                runner.replace(launch)
        except ConfigError:
            _bring_back(launch, runner)
            raise


def _unstored(launch: Launch) -> list[str]:
    """List the caller's variables that a node reads, and that the file does not have."""
    stored = launch.variables
    found = [name for name in _UNSTORED if os.environ.get(name, "") not in ("", stored.get(name))]
    return found if launch.path else []


def _check_units(launch: Launch, runner: Runner) -> None:
    """Raise ConfigError if the node's units would lack a password or an option."""
    if not isinstance(runner, Services):
        return
    if VARIABLE in _unstored(launch):
        raise ConfigError(
            "--detach: the service needs the password at every boot; write it into a file and "
            "give --password-file"
        )
    of_router = {each.name for each in fields(RouterOptions)} - {"log_level", "log_format"}
    if runner.units == service.SPLIT_UNITS and of_router.intersection(launch.changed()):
        raise ConfigError(
            "weft-router.service takes no options, such as --mtu or --port; set their variables "
            f"in {launch.path}, or run systemctl disable weft-control weft-router"
        )


def _announce(launch: Launch, runner: Runner, outcome: Outcome) -> Outcome:
    """Print the changes to the file and the variables that are not stored; record the changes."""
    for message in launch.describe(is_stored=True):
        notify(*message)
    for word in _keep_shared(launch):
        notify(f"a member keeps {word}, until you give another value")
    is_service = isinstance(runner, Services)
    effect = "does not reach the service" if is_service else "counts only for this launch"
    for name in _unstored(launch):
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


def _check(launch: Launch, runner: Runner) -> None:
    from weftnet.cli.launch.change_checks import check_change  # its imports take a while

    file = "" if launch.changed() else launch.path
    check_change(launch.options(), launch.explicit(), runner.node, file)


@contextmanager
def _storing(launch: Launch) -> Iterator[None]:
    """Store the options if the block succeeds; otherwise restore what was stored before."""
    options = launch.options()
    record, files = PasswordRecord(options.db_prefix), KeyFiles(options.db_prefix)
    with ExitStack() as undo:
        # The password record says that the node has used a password. After a failure, it must match
        # the previous options again.
        had_password = record.exists()
        undo.callback(lambda: record.save(had_password or files.members.exists()))
        if (lock := LockRecord(options.db_prefix)).exists():
            undo.callback(lock.save, True)
        if launch.had_password():  # stored options may be older than the password record
            with suppress(ConfigError):  # if this fails, the node writes the record itself
                record.save(True)
        undo.callback(launch.restore)
        yield
        undo.pop_all()
    _save_or_warn(launch)
    # Print the warnings about the password. Ignore errors, since the node may be able to read files
    # that this process cannot.
    with suppress(ConfigError):
        for each in find_password(options.password_file, os.environ).warnings:
            if each.code is not WarningCode.NO_PASSWORD:
                notify(f"{service.WARNING}{each}")


def _save_or_warn(launch: Launch) -> None:
    try:
        launch.save()
    except ConfigError as err:  # as in a container with a read-only root
        notify(f"{service.WARNING}{err}; give the options again at the next launch")


def _bring_back(launch: Launch, runner: Runner) -> None:
    """Make sure that the previous node runs after a failed replacement, and print the result."""
    state = "the previous node runs"
    try:
        if not runner.bring_back():
            state = "the service has been stopped meanwhile"
        elif runner.node is not None and runner.node.note is not None:
            wait_for_api(runner.node.note.value("http_addr"))
    except (ConfigError, client.NodeUnreachableError) as err:
        state = f"the previous node has not returned either ({err})"
    stays = f", and {launch.path} stays as it was" if launch.path and launch.changed() else ""
    notify(f"the new node did not get ready; {state}{stays}")
