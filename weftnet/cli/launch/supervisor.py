"""The supervisor of ``weft launch``, which runs control and router as child processes.

Start: both children import their modules at the same time, but the router then waits until control
is ready. A wrong option or peers file therefore ends the node before the host is changed. The
service manager gets READY when control reports that the router forwards. If the pod's sidecar
(:mod:`weftnet.kube_pod.spare`) runs the node in place of a killed container, the router does not
wait, because the options have worked before.

Crashes: if a child exits with 1 or 78 before the node was ever ready, it has refused to start and
printed the reason. The supervisor then exits with the same code. After any other exit the child is
restarted with back-off (:class:`RestartDelay`). The other child keeps running: a router without
control keeps forwarding, and control without a router waits.

Stop (SIGTERM, SIGINT): the router ends first, then control. In this order the router never sees its
link to control break, and control can report events up to the end. SIGHUP is passed to control.

Watchdog: the supervisor ends a child that hangs (:meth:`Child.watch`), which counts as a crash. The
supervisor's own keep-alives to the service manager do not depend on the children, because a restart
by the service manager would end both of them.

Changes: :meth:`Supervisor.replace` replaces both children, in the steps of
:mod:`weftnet.cli.launch.change`.

Standby: a pod cannot change, so a second supervisor replaces it. While the first (the predecessor)
runs, the children of the second prepare themselves and wait. When the predecessor stops, it ends
its control first, and then waits for its router to be replaced. A pod that is deleted gets SIGTERM
before its replacement has started, and first waits for that (:mod:`weftnet.kube_pod.replacement`).

Children report by sd_notify on the supervisor's own socket. A message is accepted only if the
kernel confirms the child's pid. The supervisor sends signals only to processes that it has started.
"""

from __future__ import annotations

import errno
import logging
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.backoff import Backoff
from weftnet.base.errors import StartRefusedError
from weftnet.base.log import kv
from weftnet.base.sdnotify import Notifier, NotifyReceiver
from weftnet.base.standby import EARLY, PREPARED, REPLACES, STEP_ASIDE, SUCCESSOR, UNREADY, WITHDRAW
from weftnet.base.timer_scale import scaled
from weftnet.base.watchdog import keeping_alive, log_stacks_on_hang
from weftnet.cli.errors import EXIT_USER_ERROR
from weftnet.cli.launch.change import SUCCESSORS, Action, Change, Process, Step, Verb
from weftnet.cli.launch.child import Child, describe_exit
from weftnet.cli.launch.ready_file import ReadyFile
from weftnet.control.node_lock import NodeLock
from weftnet.control.restarts import RestartLog
from weftnet.kube_pod import spare
from weftnet.kube_pod.spare_link import keep_link
from weftnet.linux.errors import NO_TASK
from weftnet.options.settings import LAUNCHED_WITH
from weftnet.options.variables import REVISION

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, STEP_ASIDE)
_REFUSALS: Final = (EXIT_USER_ERROR, StartRefusedError.exit_code)
STOP_GRACE_S: Final = 5.0
#: Maximum time between the exit of control and of the router when another node takes over. In that
#: time the other control has to start, and neighbours have to connect.
HANDOVER_S: Final = 40.0
#: Time after which a change is aborted.
_CHANGE_S: Final = 100.0
#: Time-out of the children's watchdog, the same as in the systemd unit. It is at least 10 s even
#: if tests scale the timers, because a step of the start may take 5 s regardless.
_HANG_S: Final = max(scaled(30.0), 10.0)
_POLL_S: Final = 0.1
_FIRST_DELAY_S: Final = 0.1
_DELAY_MAX_S: Final = 10.0
_STABLE_AFTER_S: Final = 30.0
_ROUTER_VARIABLE: Final = "X_WEFT_ROUTER"
_ROUTER_PID: Final = "X_WEFT_ROUTER_PID"
#: The router gets session keys from control, and does not need the password.
_CONTROL_ONLY: Final = (
    "WEAVE_PASSWORD",
    "WEAVE_PASSWORD_OLD",
    "WEFT_SECRET_COPY_KEY",
    "CREDENTIALS_DIRECTORY",
    LAUNCHED_WITH,
)
_CONTROL, _ROUTER = Process.CONTROL, Process.ROUTER

log = logging.getLogger(__name__)

type Companion = Callable[[], Coroutine[None, None, None]]


class RestartDelay:
    """The delays before the restarts of a child: none for the first, then exponential back-off."""

    def __init__(self) -> None:
        self._backoff: Backoff | None = None

    def after(self, uptime_s: float) -> float:
        """Return the seconds to wait after a child died. A long uptime resets the delay."""
        if self._backoff is None or uptime_s >= _STABLE_AFTER_S:
            self._backoff = Backoff(_FIRST_DELAY_S, _DELAY_MAX_S)
            return 0.0
        return self._backoff.next_delay()


class Commands(msgspec.Struct):
    """The command lines and the variables of the two children."""

    control: list[str]
    router: list[str]
    environ: dict[str, str]


class Inheritance(msgspec.Struct):
    """What a supervisor passes to the program that it executes in an upgrade."""

    pids: dict[Process, int]
    #: The descriptor of the socket to which the children report.
    reports: int


class Supervisor:
    """The parent of control and router, which keeps both running. Call :meth:`run` only once.

    With ``lock``, the children begin once this node holds the lock. ``ready_file`` exists while
    the node forwards or is on standby. With ``serves_pods``, control must also confirm that it
    can serve pods. ``hang_s`` is the time-out of the children's watchdog. Each crash is recorded
    in ``restarts``.
    """

    def __init__(
        self,
        commands: Commands,
        lock: NodeLock | None = None,
        ready_file: Path | None = None,
        serves_pods: bool = False,
        hang_s: float = _HANG_S,
        restarts: RestartLog | None = None,
    ) -> None:
        self.commands = commands
        #: Set once the router has forwarded.
        self.was_ready = anyio.Event()
        #: Set once the node is on standby or has been ready.
        self.was_prepared = anyio.Event()
        self.exit_code = 0
        self._restarts = restarts
        self._hang_s = hang_s
        self._lock = lock
        self._serves_pods = serves_pods
        #: The router's last error that was sent to the cluster as an Event.
        self._router_error = ""
        #: The process that is sending that Event.
        self._reporter: Child | None = None
        self._ready = ReadyFile(ready_file, serves_pods=serves_pods)
        self._unprepared = {_CONTROL, _ROUTER}
        self._children: dict[Process, Child] = {}
        self._change: Change | None = None
        self._notifier = Notifier(dict(os.environ))
        #: A node that replaces one of 0.6.0 can still leave the host to it, until it is ready.
        self._can_give_way = REPLACES in commands.environ
        self._is_aside = False
        self._control_ready = anyio.Event()
        #: The control that has reported READY, so that it handles signals.
        self._listening: Child | None = None
        self._reload_wanted = False
        self._turn, self._turn_wanted = anyio.Lock(), anyio.Event()
        self._receiver: NotifyReceiver
        self._tasks: TaskGroup
        self._stops: TaskGroup
        self._changing: anyio.CancelScope

    async def run(self, *companions: Companion, inherited: Inheritance | None = None) -> int:
        """Supervise the children; return 0 after a signal, or the code of a child that refused.

        ``companions`` run until the node stops.
        """
        log_stacks_on_hang()
        if inherited is not None:
            self._children = {process: Child(pid) for process, pid in inherited.pids.items()}
            self._listening, self._can_give_way = self._children.get(_CONTROL), False
            for event in (self.was_ready, self.was_prepared, self._control_ready):
                event.set()
        self._ready.set_forwarding(inherited is not None)  # a killed node may have left the file
        with (
            anyio.open_signal_receiver(*SIGNALS) as signals,
            NotifyReceiver(inherited.reports if inherited else None) as self._receiver,
        ):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # an upgrade has blocked them
            try:
                async with keeping_alive(), anyio.create_task_group() as self._tasks:
                    own = (self._listen, self._register_with_spare, self._run_children)
                    for task in (*companions, *own):
                        self._tasks.start_soon(task)
                    async for signum in signals:
                        if signum == signal.SIGHUP:
                            self._notifier.reloading()
                            self.reread_peers()
                        elif signum == STEP_ASIDE:
                            self._tasks.start_soon(self._step_aside)
                        elif signum == signal.SIGTERM and self._may_be_replaced():
                            self._tasks.start_soon(self._stop_when_replaced)
                        else:
                            log.debug("stopping", extra=kv(signal=signum.name))
                            self._tasks.cancel_scope.cancel()
            finally:
                # A node that has stepped aside must not report the successor's service as stopping.
                if not self._is_aside:
                    self._notifier.stopping()
                    self._ready.reset()
                with anyio.CancelScope(shield=True):
                    await self._stop_children()
                    await self._await_reporter()
        return self.exit_code

    def reread_peers(self) -> None:
        """Pass SIGHUP to control once it handles signals. An earlier SIGHUP would kill it."""
        control = self._children.get(_CONTROL)
        self._reload_wanted = control is None or control is not self._listening
        if control is not None and not self._reload_wanted:
            control.signal(signal.SIGHUP)

    def inheritance(self) -> Inheritance:
        """Return what another program needs to supervise the children from this process."""
        pids = {process: child.pid for process, child in self._children.items() if child.alive}
        return Inheritance(pids, self._receiver.fileno())

    # Starts and restarts -------------------------------------------------------------------------

    async def _run_children(self) -> None:
        if self._lock is not None:
            async with anyio.create_task_group() as waiting:
                for process in (_CONTROL, _ROUTER) if self._lock.is_taken() else ():
                    await self._start_patiently(process, SUCCESSOR)
                    waiting.start_soon(self._watch_standby, process)
                await self._lock.wait()
                waiting.cancel_scope.cancel()
        self._tasks.start_soon(self._ready.take_over)
        while True:
            async with self._turn, anyio.create_task_group() as tasks:
                tasks.start_soon(self._supervise, _CONTROL)
                tasks.start_soon(self._run_router)
                await self._turn_wanted.wait()
                tasks.cancel_scope.cancel()

    @asynccontextmanager
    async def _without_restarts(self) -> AsyncIterator[None]:
        """Leave the children to the block. Those that are missing afterwards are started."""
        self._turn_wanted.set()
        async with self._turn:
            self._turn_wanted = anyio.Event()
            yield

    async def _run_router(self) -> None:
        if _ROUTER in self._children:
            await self._control_ready.wait()
        elif spare.STANDS_IN not in self.commands.environ:
            with suppress(OSError):  # _supervise tries again, and reports it
                self._start(_ROUTER, self.commands, EARLY)
            await self._control_ready.wait()
        await self._supervise(_ROUTER)

    async def _watch(self, process: Process) -> int:
        """Wait for the end of a child, and return its status."""
        on_hang = partial(self._ready.hangs, process.role)
        status = await self._children[process].watch(process, self._hang_s, on_hang)
        self._receive()  # the exit may be noticed before the child's last message
        return status

    async def _watch_standby(self, process: Process) -> None:
        """End this node if a child dies on standby, so that no other node hands over to it."""
        self._give_up(process, await self._watch(process))

    def _give_up(self, process: Process, status: int) -> None:
        """End the node after a child's exit. Log the cause, unless the child has printed it."""
        if status not in _REFUSALS:
            fields = kv(child=process, reason=describe_exit(status))
            log.error("child died before it took over", extra=fields)
        self.exit_code = status if status in _REFUSALS else EXIT_USER_ERROR
        self._tasks.cancel_scope.cancel()

    async def _supervise(self, process: Process) -> None:
        """Run and restart a child, until cancelled or until it refuses to start."""
        delay = RestartDelay()
        while True:
            if (child := self._children.get(process)) is None or not child.alive:
                child = await self._start_patiently(process)
            child.begin()
            started_s = time.monotonic()
            status = await self._watch(process)
            uptime_s = time.monotonic() - started_s
            if (status in _REFUSALS or self._can_give_way) and not self.was_ready.is_set():
                self._give_up(process, status)
                await anyio.sleep_forever()
            if process is _CONTROL:
                self._ready.control_died()
            if self._restarts is not None:
                self._restarts.add(process, status, has_hung=child.has_hung)
            delay_s, reason = delay.after(uptime_s), describe_exit(status)
            fields = kv(
                child=process,
                pid=child.pid,
                reason=reason,
                age_s=round(uptime_s, 1),
                delay_s=delay_s,
            )
            log.warning("child died; starting it again", extra=fields)
            self._notifier.status(f"{process} died ({reason}), starting it again")
            await anyio.sleep(delay_s)

    def _start(self, process: Process, commands: Commands, standby: str = "") -> Child:
        """Start a child. Raises OSError."""
        is_control = process.role == _CONTROL
        environ = _without(commands.environ, "WATCHDOG_PID", *(() if is_control else _CONTROL_ONLY))
        environ["NOTIFY_SOCKET"] = self._receiver.address
        environ["WATCHDOG_USEC"] = str(round(self._hang_s * 1e6))
        argv = commands.control if is_control else commands.router
        child = self._children[process] = Child.start(argv, environ, standby=standby)
        log.debug("child started", extra=kv(child=process, pid=child.pid))
        return child

    async def _start_patiently(self, process: Process, standby: str = "") -> Child:
        """Start a child, and try again while the host has no process ID or memory for it."""
        backoff = Backoff(_FIRST_DELAY_S, _DELAY_MAX_S)
        while True:
            try:
                return self._start(process, self.commands, standby)
            except OSError as err:
                log.error("cannot start child", extra=kv(child=process, err=err))
                self._record_error(process, _explain(err))
            await anyio.sleep(backoff.next_delay())

    def _record_error(self, process: Process, text: str) -> None:
        if self._restarts is not None:
            self._restarts.set_error(process, text)

    # Changes -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def replace(self, commands: Commands) -> AsyncIterator[str]:
        """Replace both children by these commands. Yield "", or else why the change has failed.

        A child that is missing by then is started after the block.
        """
        async with self._without_restarts():
            self._children = {role: each for role, each in self._children.items() if each.alive}
            failure = ""
            try:
                for process in SUCCESSORS.values():
                    self._start(process, commands, SUCCESSOR)
            except OSError as err:
                failure = f"cannot start the new processes: {_explain(err)}"
            change = self._change = Change(self._children)
            # Await the stops too, or the end of the old control would later count as a crash.
            async with anyio.create_task_group() as self._stops, anyio.create_task_group() as tasks:
                self._changing = tasks.cancel_scope
                for process in self._children:
                    tasks.start_soon(self._report_exit, change, process)
                await anyio.sleep(0 if failure else _CHANGE_S)
                self._act(change.abort(failure or f"the node was not ready within {_CHANGE_S:g} s"))
            self._change = None
            has_succeeded = change.step is Step.SUCCEEDED
            if has_succeeded:
                self.commands = commands
                self._children = {old: self._children[new] for old, new in SUCCESSORS.items()}
            if self._restarts is not None and not self._is_alive(_CONTROL):
                self._restarts.control_stops()  # or the next control would report a crash
            yield "" if has_succeeded else change.failure

    async def _report_exit(self, change: Change, process: Process) -> None:
        status, child = await self._watch(process), self._children[process]
        reason = child.error if status in _REFUSALS else ""
        reason = reason or f"the {process} has ended with {describe_exit(status)}"
        self._act(change.exited(process, reason))

    def _act(self, actions: Iterable[Action]) -> None:
        for verb, process in actions:
            if verb is Verb.BEGIN:
                self._children[process].begin()
            elif verb is Verb.WITHDRAW:
                self._children[process].signal(WITHDRAW)
            else:
                signum = WITHDRAW if process.role == _CONTROL else signal.SIGTERM
                self._stops.start_soon(self._stop, process, signum)
        if self._change is not None and self._change.is_over:
            self._changing.cancel()

    # Stops, and the handover to another supervisor -----------------------------------------------

    def _is_alive(self, process: Process) -> bool:
        return process in self._children and self._children[process].alive

    async def _stop(self, process: Process, signum: signal.Signals = signal.SIGTERM) -> None:
        if self._is_alive(process) and not await self._children[process].stop(STOP_GRACE_S, signum):
            log.warning("child had to be killed", extra=kv(child=process))

    def _may_be_replaced(self) -> bool:
        """Return whether this is a DaemonSet's pod that forwards, and has no standby yet."""
        forwards = self.was_ready.is_set() and self._is_alive(_ROUTER)
        is_alone = self._lock is not None and not self._lock.is_wanted()
        return self._serves_pods and REVISION.pod in os.environ and forwards and is_alone

    async def _stop_when_replaced(self) -> None:
        # Import this late, or the supervisor would keep an unused API client in its memory.
        from weftnet.kube_pod.replacement import await_replacement

        log.info("stopping; a deleted pod first waits for the next one")
        await await_replacement(os.environ)
        self._tasks.cancel_scope.cancel()

    async def _stop_children(self) -> None:
        is_whole = self._is_alive(_CONTROL) and self._is_alive(_ROUTER)
        is_whole = is_whole and not self._children[_CONTROL].is_on_standby
        if self._lock is not None and (self._is_aside or (is_whole and self._lock.is_wanted())):
            await self._hand_over(self._lock)
        for process in (Process.NEW_ROUTER, _ROUTER, Process.NEW_CONTROL, _CONTROL):
            await self._stop(process)

    async def _hand_over(self, lock: NodeLock) -> None:
        """Let the standby begin, and wait until its router has replaced ours or it has ended."""
        log.info("another node takes over")
        await self._stop(_CONTROL)
        lock.leave()
        with anyio.move_on_after(HANDOVER_S) as waiting:
            # The other node takes the node's lock before it releases the lock that marks it as a
            # standby, so it holds one of the two for as long as it lives.
            while self._is_alive(_ROUTER) and (lock.is_wanted() or lock.is_held()):
                with anyio.move_on_after(_POLL_S):
                    await self._children[_ROUTER].wait()
        if waiting.cancelled_caught:
            log.warning("the other node did not take over in time")

    async def _step_aside(self) -> None:
        """Hand over to a node of 0.6.0, in a rollback.

        This process stays until SIGTERM, because it is the unit's main process until then. Without
        that signal, it ends with an error, so that systemd starts the installed release.
        """
        if self._lock is not None and self._lock.is_wanted() and not self._is_aside:
            async with self._without_restarts():
                self._is_aside = True
                await self._hand_over(self._lock)
                await anyio.sleep(HANDOVER_S if self._lock.is_held() else 0)
                self.exit_code = EXIT_USER_ERROR
                self._tasks.cancel_scope.cancel()

    async def _register_with_spare(self) -> None:
        if path := self.commands.environ.get(spare.VARIABLE):
            await self.was_prepared.wait()
            await keep_link(path)

    # Messages from the children ------------------------------------------------------------------

    async def _listen(self) -> None:
        while True:
            await anyio.wait_readable(self._receiver.fileno())
            self._receive()

    def _receive(self) -> None:
        while (message := self._receiver.receive()) is not None:
            pid, variables = message
            by_pid = {each.pid: process for process, each in self._children.items()}
            if (process := by_pid.get(pid)) is not None:
                self._handle(process, variables)
            else:
                # Any user can fill the socket's queue and crowd out keep-alives. That must not get
                # a child killed.
                for child in self._children.values():
                    child.restart_watchdog()

    def _handle(self, process: Process, variables: Mapping[str, str]) -> None:
        child = self._children[process]
        if "WATCHDOG" in variables or "READY" in variables:
            child.restart_watchdog()
            self._ready.responds(process.role)
        child.error = variables.get(UNREADY, child.error)
        if process is _ROUTER and UNREADY in variables:
            self._record_error(_ROUTER, child.error)
            self._report_router_error(child.error)
        if child.is_on_standby:
            self._handle_standby(process, variables)
        elif process.role == _CONTROL:
            self._handle_control(process, variables)

    def _report_router_error(self, text: str) -> None:
        """Report the router's error as a Kubernetes Event.

        Another process sends the Event, because the API client needs threads and much memory.
        """
        if self._serves_pods and text != self._router_error and self._reporter is None:
            self._router_error = text
            with suppress(OSError):
                argv = [sys.executable, "-P", "-m", "weftnet.kube_pod.failures", text]
                self._reporter = Child.start(argv, _without(self.commands.environ, *_CONTROL_ONLY))
                self._tasks.start_soon(self._await_reporter)

    async def _await_reporter(self) -> None:
        if self._reporter is not None:
            await self._reporter.wait()  # it has a time-out of its own
            self._reporter = None

    def _handle_standby(self, process: Process, variables: Mapping[str, str]) -> None:
        """Handle a message from a child on standby.

        The node announces itself as a standby once, when the second child is prepared. The
        keep-alives that follow must not renew its readiness, which ends soon after a takeover.
        """
        if UNREADY in variables:
            self._ready.set_fault(variables[UNREADY])
        if PREPARED not in variables:
            return
        if self._change is not None:
            self._act(self._change.prepared(process))
            return
        self._unprepared.discard(process)
        if not self._unprepared:
            log.info("standing by for the node that runs here")
            self._notifier.send(STATUS="standing by", **{PREPARED: 1})
            self._ready.stand_by()
            self.was_prepared.set()

    def _handle_control(self, process: Process, variables: Mapping[str, str]) -> None:
        change = self._change if process is Process.NEW_CONTROL else None
        if variables.get("READY") == "1":
            self._listening = self._children[process]
            self._control_ready.set()
            if change is not None:
                self._act(change.control_ready())
            if self._reload_wanted and change is None:
                self.reread_peers()
            elif self.was_ready.is_set():
                self._notifier.send(READY=1)
        if UNREADY in variables:
            self._ready.set_fault(variables[UNREADY])
        if "STATUS" in variables:
            self._notifier.status(variables["STATUS"])
        if _ROUTER_VARIABLE not in variables:
            return
        self._ready.set_forwarding(forwards := variables[_ROUTER_VARIABLE] == "ready")
        router = self._children.get(_ROUTER if change is None else Process.NEW_ROUTER)
        is_ours = router is not None and variables.get(_ROUTER_PID) == str(router.pid)
        if forwards and is_ours and change is not None:
            self._act(change.router_forwards())
        elif forwards and (is_ours or not self._can_give_way) and not self.was_ready.is_set():
            self.was_ready.set()
            self.was_prepared.set()
            log.info("node ready", extra=kv(pid=os.getpid()))
            self._notifier.send(READY=1)


def _without(environ: Mapping[str, str], *names: str) -> dict[str, str]:
    return {name: value for name, value in environ.items() if name not in names}


def _explain(err: OSError) -> str:
    return NO_TASK if err.errno == errno.EAGAIN else str(err)
