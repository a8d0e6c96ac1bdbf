"""The supervisor's side of a change: it takes a request, replaces its children, and stores options.

If another release is installed, the supervisor first executes that release. Its process, its lock,
its children and the command's connection stay, and the new program goes on with the request.

Ref: docs/design/supervision.md#changes.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import msgspec
from anyio.abc import UNIXSocketStream
from anyio.streams.buffered import BufferedByteReceiveStream

from weftnet.base import log as logs
from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.standby import REPLACES
from weftnet.base.stderr import drain_stderr
from weftnet.base.threads import run_in_thread
from weftnet.cli.launch.arguments import typed_in
from weftnet.cli.launch.change_checks import check_replacement, not_applied
from weftnet.cli.launch.control import with_shared
from weftnet.cli.launch.host_checks import check_host, check_mtu
from weftnet.cli.launch.plan import Plan, take_password
from weftnet.cli.launch.request import SOCKET_NAME, UNSTORED, Greeting, Program, Request, Result
from weftnet.cli.launch.running import Installation
from weftnet.cli.launch.stored import Launch
from weftnet.cli.launch.supervisor import SIGNALS, Inheritance, Supervisor
from weftnet.cli.tree import INHERITED_VARIABLE
from weftnet.control.node_lock import NodeLock
from weftnet.control.password import find_password
from weftnet.control.restarts import RestartLog
from weftnet.linux.unix_sockets import listen_unix
from weftnet.options.node import parse_host
from weftnet.state.password_record import LockRecord

#: Maximum wait for a command's request, during which other commands wait too.
_REQUEST_S: Final = 30.0
_REQUEST_LEN_MAX: Final = 1 << 20
#: Maximum time for a new release to show that it can take over.
_TRIAL_S: Final = 60.0
_LOST: Final = (OSError, anyio.BrokenResourceError, anyio.IncompleteRead, anyio.DelimiterNotFound)

log = logging.getLogger(__name__)


class Upgrade(msgspec.Struct):
    """What a supervisor passes to the next release, in the variable that the CLI looks for."""

    plan: Plan
    request: Request
    children: Inheritance
    #: The descriptors of the node's lock and of the command's connection.
    lock: int
    connection: int
    ready_file: str
    #: In a trial, the new release only shows that it starts and understands this record.
    is_trial: bool = False


class Server:
    """The task of a ``supervisor`` that serves requests. ``plan`` is what the children run with."""

    def __init__(
        self, supervisor: Supervisor, plan: Plan, lock: NodeLock, ready_file: Path | None
    ) -> None:
        self._supervisor = supervisor
        self._plan = plan
        self._lock = lock
        self._ready_file = ready_file
        self._program, self._installation = Program.own(), Installation.on_disk()

    async def run(self, upgrade: Upgrade | None = None) -> None:
        """Complete the request of an ``upgrade``, and then serve further ones."""
        await self._supervisor.was_ready.wait()
        if upgrade is not None:
            async with await UNIXSocketStream.from_socket(upgrade.connection) as stream:
                await self._respond(stream, upgrade.request)
        path = Path(self._plan.note.value("control_socket")).with_name(SOCKET_NAME)
        try:
            listener = listen_unix(path, 0o600, "--control-socket", "another node")
        except ConfigError as err:
            log.warning("the node takes no changes until its restart", extra=kv(err=err))
            return
        with listener.socket:
            try:
                while True:
                    await anyio.wait_readable(listener.socket)
                    with suppress(*_LOST, msgspec.DecodeError):
                        await self._serve(listener.socket.accept()[0])
            finally:
                listener.remove()

    async def _serve(self, connection: socket.socket) -> None:
        async with await UNIXSocketStream.from_socket(connection) as stream:
            with anyio.fail_after(_REQUEST_S):
                await _send(stream, Greeting(self._plan.note, self._plan.origin.words))
                lines = BufferedByteReceiveStream(stream)
                line = await lines.receive_until(b"\n", _REQUEST_LEN_MAX)
            request = msgspec.json.decode(line, type=Request)
            moves = request.moves or not os.access(self._program.python, os.X_OK)
            program = request.program if moves else self._program
            if (program, Installation.on_disk()) == (self._program, self._installation):
                await self._respond(stream, request)
            else:
                error = await self._execute(program, request, connection)
                log.error("the new release cannot take over", extra=kv(err=error))
                await _send(stream, Result(error=f"the new release does not start: {error}"))

    async def _respond(self, stream: UNIXSocketStream, request: Request) -> None:
        try:
            result = await self._change(request)
        except (ConfigError, OSError) as err:
            log.warning("change failed", extra=kv(err=err))
            result = Result(error=str(err))
        except Exception:  # a bug here must not end the node
            log.exception("change failed")
            result = Result(error="the change has failed unexpectedly; see the node's log")
        with suppress(*_LOST):
            await _send(stream, result)

    async def _change(self, request: Request) -> Result:
        """Bring the node to the requested settings. Raises ConfigError if nothing has changed."""
        launch, plan, outdated = await run_in_thread(self._prepare, request, abandon_on_cancel=True)
        old, result = self._plan.note.settings, Result(outdated=outdated)
        if old is not None and not old.differing(launch.settings) and not outdated:
            self._supervisor.reread_peers()
            await run_in_thread(_store, launch, result)
            return result
        await run_in_thread(self._check, launch, abandon_on_cancel=True)
        log.info("replacing control and the router")
        # Whichever control starts next keeps the peers that weft connect has added.
        plan.commands.environ[REPLACES] = self._plan.note.peers()
        self._plan.commands.environ[REPLACES] = plan.note.peers()
        with await run_in_thread(launch.undoing) as undo:
            async with self._supervisor.replace(plan.commands) as failure:
                if failure:
                    undo.close()  # before the previous control starts again
                    raise ConfigError(failure)
                undo.pop_all()
        self._plan, result.is_restarted = plan, True
        self._lock.write_note(msgspec.json.encode(plan.note).decode())
        logs.setup(plan.note.value("log_level"), plan.note.value("log_format"))
        log.info("change complete")
        with anyio.CancelScope(shield=True):
            await run_in_thread(_store, launch, result)
        return result

    def _prepare(self, request: Request) -> tuple[Launch, Plan, list[str]]:
        """Return the wanted settings, their plan, and what has changed besides the settings."""
        origin = msgspec.structs.replace(self._plan.origin)
        if request.variables is not None:
            others = {k: v for k, v in origin.environ.items() if k not in UNSTORED}
            origin.environ = others | request.variables
        launch = origin.launch(request.edit)
        options, given = launch.options(), launch.explicit()
        take_password(options)
        find_password(options.password_file, os.environ)
        if not origin.path:
            origin.words = launch.arguments
        plan = Plan.of(origin, options, given, typed_in(launch.context), launch.settings)
        plan.commands.environ |= launch.settings.to_environ()
        outdated = self._plan.note.outdated(plan.note)
        if options.no_password and LockRecord(options.db_prefix).exists():
            outdated.append("--no-password")
        # The containers that kept the node from applying an option may have gone meanwhile.
        return launch, plan, [*outdated, *(each.subject for each in not_applied(options, given))]

    def _check(self, launch: Launch) -> None:
        """Raise ConfigError for the mistakes that the new children would not find on standby."""
        options = with_shared(launch.options(), launch.explicit())
        if self._lock.is_wanted():
            raise ConfigError("another node stands by; stop that one first")
        if str(options.control_socket.absolute()) != self._plan.note.value("control_socket"):
            raise ConfigError("--control-socket: stop the node, and launch it with this option")
        parse_host(options.host)
        check_mtu(options)
        check_host(options)
        check_replacement(options, self._plan.note)

    async def _execute(self, program: Program, request: Request, connection: socket.socket) -> str:
        """Replace this program by another release. Return only the reason why that has failed."""
        plan = msgspec.structs.replace(self._plan)
        environ = plan.origin.environ | {"PYTHONPATH": program.path}
        plan.origin = msgspec.structs.replace(plan.origin, environ=environ)
        # Only a rollback reads these words. Those of a node without a file may have a password.
        words = plan.origin.words if plan.origin.path else []
        argv = [program.python, "-P", "-m", "weftnet.cli", "launch", *words]
        descriptors = self._lock.fileno(), connection.fileno()

        def variables(*, is_trial: bool) -> dict[str, str]:
            children, ready_file = self._supervisor.inheritance(), str(self._ready_file or "")
            upgrade = Upgrade(plan, request, children, *descriptors, ready_file, is_trial)
            return environ | {INHERITED_VARIABLE: msgspec.json.encode(upgrade).decode()}

        try:
            with anyio.fail_after(_TRIAL_S):
                await anyio.run_process(argv, env=variables(is_trial=True), start_new_session=True)
        except subprocess.CalledProcessError as err:
            return err.stderr.decode(errors="replace").strip().rpartition("\n")[2] or str(err)
        except OSError as err:
            return str(err) or f"it has not responded within {_TRIAL_S:g} s"
        log.info("executing the installed release")
        drain_stderr()
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # they wait for the new program
        try:
            for fd in (*descriptors, self._supervisor.inheritance().reports):
                os.set_inheritable(fd, True)
            os.execve(argv[0], argv, variables(is_trial=False))
        except OSError as err:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            return str(err)


def _store(launch: Launch, result: Result) -> None:
    """Store the options that the node has applied. Another would take effect at a later start."""
    if refused := not_applied(launch.options(), launch.explicit()):
        result.refused = [each.subject for each in refused]
        result.error = f"the node runs, but {refused[0]}"
    try:
        launch.save(result.refused)
    except ConfigError as err:
        log.info("leaving the settings file to the command", extra=kv(err=err))
        result.is_stored = False


async def _send(stream: UNIXSocketStream, message: Greeting | Result) -> None:
    await stream.send(msgspec.json.encode(message) + b"\n")


def resume(record: str) -> int:
    """Go on as the supervisor that has executed this program; return its exit code."""
    upgrade = msgspec.json.decode(record, type=Upgrade)
    if upgrade.is_trial:
        return 0
    for fd in (upgrade.lock, upgrade.connection, upgrade.children.reports):
        os.set_inheritable(fd, False)
    note = upgrade.plan.note
    logs.setup(note.value("log_level"), note.value("log_format"))
    control_socket = Path(note.value("control_socket"))
    ready_file = Path(upgrade.ready_file) if upgrade.ready_file else None
    with NodeLock(control_socket, standby=False, held=upgrade.lock) as lock:
        restarts = RestartLog(control_socket)
        supervisor = Supervisor(upgrade.plan.commands, lock, ready_file, restarts=restarts)
        server = Server(supervisor, upgrade.plan, lock, ready_file)
        code = anyio.run(
            lambda: supervisor.run(lambda: server.run(upgrade), inherited=upgrade.children)
        )
        lock.stopped()
    return code
