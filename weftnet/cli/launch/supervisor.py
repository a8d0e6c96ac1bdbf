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

Standby: while another node (the predecessor) runs here, both children are started, prepare
themselves and wait. When the predecessor stops, the new control begins first, while the
predecessor's router keeps forwarding. Then the new router begins, and takes over from the old one
(:mod:`weftnet.router.handover`). The predecessor accordingly ends its control first, and then waits
for its router to be replaced.

Planned restart (:mod:`weftnet.cli.launch.launcher`): the handover is the same, but the predecessor
only steps aside. It stops its control and releases the lock, but keeps running until SIGTERM. If
the successor ends first, the predecessor starts its control again; its router has usually never
stopped. Such a successor is ready only when its own router forwards, and ends if one of its
children dies before that.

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
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import StartRefusedError
from weftnet.base.importing import with_our_code
from weftnet.base.log import kv
from weftnet.base.sdnotify import MANAGER, Notifier, NotifyReceiver, turn_to_manager
from weftnet.base.standby import EARLY, PREPARED, REPLACES, STEP_ASIDE, SUCCESSOR, UNREADY
from weftnet.base.timer_scale import scaled
from weftnet.base.watchdog import keeping_alive, log_stacks_on_hang
from weftnet.cli.errors import EXIT_USER_ERROR
from weftnet.cli.launch.child import Child
from weftnet.cli.launch.ready_file import ReadyFile
from weftnet.control.restarts import RestartLog
from weftnet.kube_pod import spare
from weftnet.kube_pod.spare_link import keep_link
from weftnet.linux.errors import NO_TASK
from weftnet.options.settings import LAUNCHED_WITH

_REFUSALS: Final = (EXIT_USER_ERROR, StartRefusedError.exit_code)
STOP_GRACE_S: Final = 5.0
#: Maximum time between the exit of control and of the router when another node takes over. In that
#: time the other control has to start, and neighbours have to connect.
HANDOVER_S: Final = 40.0
#: Maximum time that a predecessor stays aside. The launcher ends a successor that is not ready
#: before this time is over.
_ASIDE_S: Final = 130.0
#: Time-out of the children's watchdog, the same as in the systemd units. It is at least 10 s even
#: if tests scale the timers, because a step of the start may take 5 s regardless.
_HANG_S: Final = max(scaled(30.0), 10.0)
_POLL_S: Final = 0.1
_FIRST_DELAY_S: Final = 0.1
_DELAY_MAX_S: Final = 10.0
_STABLE_AFTER_S: Final = 30.0
_ROUTER_VARIABLE: Final = "X_WEFT_ROUTER"
_ROUTER_PID: Final = "X_WEFT_ROUTER_PID"
_CONTROL_ONLY: Final = (
    "WEAVE_PASSWORD",
    "WEAVE_PASSWORD_OLD",
    "WEFT_SECRET_COPY_KEY",
    "CREDENTIALS_DIRECTORY",
    LAUNCHED_WITH,
)
_MANAGER_VARIABLES: Final = (
    "NOTIFY_SOCKET",
    MANAGER,
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "LISTEN_FDS",
)

log = logging.getLogger(__name__)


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


class _Slot(msgspec.Struct):
    """The command and the present process of one of the two children."""

    name: str
    argv: Sequence[str]
    child: Child | None = None
    prepared: Child | None = None  # on standby
    listens: bool = False  # the child has reported READY, so it handles signals
    delay: RestartDelay = msgspec.field(default_factory=RestartDelay)


class Lock(Protocol):
    """The lock that a node needs to run here (:class:`weftnet.control.node_lock.NodeLock`)."""

    async def wait(self) -> None:
        """Wait until this node may run."""

    def is_taken(self) -> bool:
        """Return True while another node runs here."""

    def is_wanted(self) -> bool:
        """Return True if another node is on standby to take over."""

    def is_held(self) -> bool:
        """Return True if, after :meth:`leave`, another node holds the lock."""

    def leave(self) -> None:
        """Release the lock, so that the other node can begin."""

    def take_back(self) -> bool:
        """Take the lock again after :meth:`leave`; return False while another node needs it."""


class Supervisor:
    """The parent of control and router, which keeps both running. Call :meth:`run` only once.

    With ``lock``, the children begin once this node holds the lock. ``ready_file`` exists while
    the node forwards or is on standby. With ``serves_pods``, control must also confirm that it
    can serve pods. ``hang_s`` is the time-out of the children's watchdog. Each crash is recorded
    in ``restarts``.
    """

    def __init__(
        self,
        control_argv: Sequence[str],
        router_argv: Sequence[str],
        lock: Lock | None = None,
        ready_file: Path | None = None,
        serves_pods: bool = False,
        hang_s: float = _HANG_S,
        restarts: RestartLog | None = None,
    ) -> None:
        self._restarts = restarts
        self._hang_s = hang_s
        self._lock = lock
        self._serves_pods = serves_pods
        #: The router's last error that was sent to the cluster as an Event.
        self._router_error = ""
        #: The process that is sending that Event.
        self._reporter: Child | None = None
        self._ready = ReadyFile(ready_file, serves_pods=serves_pods)
        self._unprepared = {"control", "router"}
        self._control = _Slot("control", control_argv)
        self._router = _Slot("router", router_argv)
        self._environ = with_our_code(os.environ)
        self._notifier = Notifier()
        self._replaces = REPLACES in self._environ
        self._asked_aside = anyio.Event()
        self._is_aside = False
        self._control_ready = anyio.Event()
        self._first_ready = anyio.Event()
        self._node_was_ready = False
        self._reload_wanted = False
        self._exit_code = 0
        self._scope: anyio.CancelScope

    async def run(self) -> int:
        """Supervise the children; return 0 after a signal, or the code of a child that refused."""
        self._scope = anyio.CancelScope()
        log_stacks_on_hang()
        self._ready.reset()  # a killed supervisor may have left the file
        with (
            anyio.open_signal_receiver(
                signal.SIGTERM, signal.SIGINT, signal.SIGHUP, STEP_ASIDE
            ) as signals,
            NotifyReceiver() as receiver,
        ):
            environ = {k: v for k, v in self._environ.items() if k not in _MANAGER_VARIABLES}
            environ["NOTIFY_SOCKET"] = receiver.address
            environ["WATCHDOG_USEC"] = str(round(self._hang_s * 1e6))
            try:
                with self._scope:
                    async with keeping_alive(), anyio.create_task_group() as tasks:
                        tasks.start_soon(self._listen, receiver)
                        tasks.start_soon(self._register_with_spare)
                        tasks.start_soon(self._run_children, environ)
                        async for signum in signals:
                            if not self._handle_signal(signum):
                                break
                        self._scope.cancel()
            finally:
                # A node that has stepped aside must not report the successor's service as stopping.
                if not self._is_aside:
                    self._notifier.stopping()
                with anyio.CancelScope(shield=True):
                    if self._exit_code:  # a child's exit may be noticed before its last message
                        self._receive(receiver)
                    await self._stop_children()
                    await self._await_reporter()
        return self._exit_code

    def _handle_signal(self, signum: signal.Signals) -> bool:
        """Return False if the signal stops the node."""
        if signum == signal.SIGHUP:
            self._reload()
        elif signum == STEP_ASIDE:
            if self._lock is not None and self._lock.is_wanted():
                self._asked_aside.set()
        else:
            log.debug("stopping", extra=kv(signal=signum.name))
            return False
        return True

    async def _run_children(self, environ: Mapping[str, str]) -> None:
        # the router gets session keys from control and does not need the password
        public = {key: value for key, value in environ.items() if key not in _CONTROL_ONLY}
        if self._lock is not None and self._lock.is_taken():
            self._control.prepared = await self._start(self._control, environ, SUCCESSOR)
            self._router.prepared = await self._start(self._router, public, SUCCESSOR)
        if self._lock is not None:
            async with anyio.create_task_group() as waiting:
                for slot in (self._control, self._router):
                    if slot.prepared is not None:
                        waiting.start_soon(self._watch_prepared, slot, slot.prepared)
                await self._lock.wait()
                waiting.cancel_scope.cancel()
        while True:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._ready.take_over)
                tasks.start_soon(self._supervise, self._control, environ)
                tasks.start_soon(self._run_router, public)
                await self._asked_aside.wait()
                tasks.cancel_scope.cancel()
            assert self._lock is not None
            if not await self._step_aside(self._lock):
                self._scope.cancel()
                return
            # With this variable, the restarted control keeps the peers that weft connect has added.
            environ = {**environ, REPLACES: "[]"}

    async def _run_router(self, environ: Mapping[str, str]) -> None:
        slot = self._router
        if slot.child is None and (spare.STANDS_IN not in environ or slot.prepared is not None):
            if slot.prepared is None:
                with suppress(OSError):  # _supervise tries again, and reports it
                    slot.prepared = Child.start(slot.argv, environ, standby=EARLY)
            await self._control_ready.wait()
        await self._supervise(slot, environ)

    async def _step_aside(self, lock: Lock) -> bool:
        """Let the standby take over; return True if the standby has ended and this node resumes."""
        await self._leave(lock)
        self._is_aside = True
        with anyio.move_on_after(_ASIDE_S):
            while not lock.take_back():  # noqa: ASYNC110 (the kernel does not report a free lock)
                await anyio.sleep(_POLL_S)
            log.warning("the other node has ended; this one goes on")
            self._is_aside, self._asked_aside = False, anyio.Event()
        return not self._is_aside

    async def _watch(self, slot: _Slot, child: Child) -> int:
        return await child.watch(slot.name, self._hang_s, partial(self._ready.hangs, slot.name))

    async def _watch_prepared(self, slot: _Slot, child: Child) -> None:
        """End this node if a child dies on standby, so that no other node hands over to it."""
        self._give_up(slot, await self._watch(slot, child))

    def _give_up(self, slot: _Slot, status: int) -> None:
        """End the node after a child's exit. Log the cause, unless the child has printed it."""
        if status not in _REFUSALS:
            fields = kv(child=slot.name, reason=_describe(status))
            log.error("child died before it took over", extra=fields)
        self._exit_code = status if status in _REFUSALS else EXIT_USER_ERROR
        self._scope.cancel()

    async def _supervise(self, slot: _Slot, environ: Mapping[str, str]) -> None:
        """Run and restart a child, until cancelled or until it refuses to start."""
        while True:
            if slot.child is None or not slot.child.alive:  # a router outlives a failed handover
                slot.listens = False
                slot.child = slot.prepared or await self._start(slot, environ)
            started_s = time.monotonic()
            if slot.prepared is not None:
                slot.prepared.begin()
                slot.prepared = None
            log.debug("child started", extra=kv(child=slot.name, pid=slot.child.pid))
            status = await self._watch(slot, slot.child)
            uptime_s = time.monotonic() - started_s
            if (status in _REFUSALS or self._replaces) and not self._node_was_ready:
                self._give_up(slot, status)
                return
            if slot is self._control:
                self._ready.control_died()
            if self._restarts is not None:
                self._restarts.add(slot.name, status, has_hung=slot.child.has_hung)
            delay_s = slot.delay.after(uptime_s)
            log.warning(
                "child died; starting it again",
                extra=kv(
                    child=slot.name,
                    pid=slot.child.pid,
                    reason=_describe(status),
                    age_s=round(uptime_s, 1),
                    delay_s=delay_s,
                ),
            )
            self._notifier.status(f"{slot.name} died ({_describe(status)}), starting it again")
            await anyio.sleep(delay_s)

    async def _start(self, slot: _Slot, environ: Mapping[str, str], standby: str = "") -> Child:
        """Start a child, and try again while the host has no process ID or memory for it."""
        while True:
            try:
                return Child.start(slot.argv, environ, standby=standby)
            except OSError as err:
                log.error("cannot start child", extra=kv(child=slot.name, err=err))
                self._record_error(slot, NO_TASK if err.errno == errno.EAGAIN else str(err))
            await anyio.sleep(max(slot.delay.after(0), _FIRST_DELAY_S))

    def _record_error(self, slot: _Slot, text: str) -> None:
        if self._restarts is not None:
            self._restarts.set_error(slot.name, text)

    async def _stop_children(self) -> None:
        if not self._is_aside:  # the successor may be using the same ready file
            self._ready.reset()
        if self._lock is not None and self._is_aside:
            await self._await_replacement(self._lock)
        elif self._lock is not None and self._lock.is_wanted():
            await self._hand_over(self._lock)
        for slot in (self._router, self._control):
            if slot.prepared is not None:
                await slot.prepared.stop(STOP_GRACE_S)
            if slot.child is not None and not await slot.child.stop(STOP_GRACE_S):
                log.warning("child had to be killed", extra=kv(child=slot.name))

    async def _hand_over(self, lock: Lock) -> None:
        """Let another node take over, and wait until its router has replaced ours."""
        control, router = self._control.child, self._router.child
        if control is None or router is None or not (control.alive and router.alive):
            return
        await self._leave(lock)
        await self._await_replacement(lock)

    async def _leave(self, lock: Lock) -> None:
        """Stop control, and let the standby begin."""
        log.info("another node takes over")
        if self._control.child is not None:
            await self._control.child.stop(STOP_GRACE_S)
        lock.leave()

    async def _await_replacement(self, lock: Lock) -> None:
        """Wait until the other node's router has replaced ours, or that node has ended."""
        if (router := self._router.child) is None:
            return
        with anyio.move_on_after(HANDOVER_S) as waiting:
            # Stop waiting if the other node is killed. That node takes the node's lock before it
            # releases the lock that marks it as a standby, so it holds one of the two for as long
            # as it lives.
            while router.alive and (lock.is_wanted() or lock.is_held()):
                with anyio.move_on_after(_POLL_S):
                    await router.wait()
        if waiting.cancelled_caught:
            log.warning("the other node did not take over in time")

    async def _register_with_spare(self) -> None:
        if path := self._environ.get(spare.VARIABLE):
            await self._first_ready.wait()
            await keep_link(path)

    # Messages from the children ------------------------------------------------------------------

    async def _listen(self, receiver: NotifyReceiver) -> None:
        async with anyio.create_task_group() as tasks:
            while True:
                await anyio.wait_readable(receiver.fileno())
                reporter = self._reporter
                self._receive(receiver)
                if self._reporter is not reporter:
                    tasks.start_soon(self._await_reporter)

    def _receive(self, receiver: NotifyReceiver) -> None:
        while (message := receiver.receive()) is not None:
            pid, variables = message
            self._feed_watchdogs(pid, variables)
            control, router = self._control.child, self._router.prepared or self._router.child
            if control is not None and control.pid == pid:
                self._handle_control(variables)
            if router is not None and router.pid == pid and UNREADY in variables:
                self._record_error(self._router, variables[UNREADY])
                self._report_router_error(variables[UNREADY])
            for slot in (self._control, self._router):
                if slot.prepared is not None and slot.prepared.pid == pid:
                    self._prepared(slot, variables)

    def _feed_watchdogs(self, pid: int, variables: Mapping[str, str]) -> None:
        slots = (self._control, self._router)
        children = {slot.name: child for slot in slots if (child := slot.prepared or slot.child)}
        is_foreign = all(child.pid != pid for child in children.values())
        for name, child in children.items():
            # Any user can fill the socket's queue and crowd out keep-alives. That must not get a
            # child killed.
            if is_foreign:
                child.restart_watchdog()
            elif child.pid == pid and ("WATCHDOG" in variables or "READY" in variables):
                child.restart_watchdog()
                self._ready.responds(name)

    def _report_router_error(self, text: str) -> None:
        """Report the router's error as a Kubernetes Event.

        Another process sends the Event, because the API client needs threads and much memory.
        """
        if self._serves_pods and text != self._router_error and self._reporter is None:
            self._router_error = text
            environ = {k: v for k, v in self._environ.items() if k not in _CONTROL_ONLY}
            with suppress(OSError):
                argv = [sys.executable, "-P", "-m", "weftnet.kube_pod.failures", text]
                self._reporter = Child.start(argv, environ)

    async def _await_reporter(self) -> None:
        if self._reporter is not None:
            await self._reporter.wait()  # it has a time-out of its own
            self._reporter = None

    def _prepared(self, slot: _Slot, variables: Mapping[str, str]) -> None:
        """Handle a message from a child on standby.

        The node announces itself as a standby once, when the second child is prepared. The
        keep-alives that follow must not renew its readiness, which ends soon after a takeover.
        """
        if PREPARED in variables:
            self._unprepared.discard(slot.name)
        if UNREADY in variables:
            self._ready.set_fault(variables[UNREADY])
        if PREPARED in variables and not self._unprepared:
            log.info("standing by for the node that runs here")
            self._notifier.send(STATUS="standing by", **{PREPARED: 1})
            self._ready.stand_by()
            self._first_ready.set()

    def _handle_control(self, variables: Mapping[str, str]) -> None:
        if variables.get("READY") == "1":
            self._control.listens = True
            self._control_ready.set()
            if self._reload_wanted:
                self._reload()
            elif self._node_was_ready:
                self._notifier.send(READY=1)
        if _ROUTER_VARIABLE in variables:
            self._ready.set_forwarding(variables[_ROUTER_VARIABLE] == "ready")
        if UNREADY in variables:
            self._ready.set_fault(variables[UNREADY])
        if "STATUS" in variables:
            self._notifier.status(variables["STATUS"])
        if self._forwards(variables) and not self._node_was_ready:
            self._node_was_ready = True
            self._first_ready.set()
            log.info("node ready", extra=kv(pid=os.getpid()))
            self._notifier.send(READY=1)
            turn_to_manager()

    def _forwards(self, variables: Mapping[str, str]) -> bool:
        """Return whether control reports that a router forwards.

        In a planned restart, only this node's own router counts.
        """
        router = self._router.child
        is_ours = router is not None and variables.get(_ROUTER_PID) == str(router.pid)
        return variables.get(_ROUTER_VARIABLE) == "ready" and (is_ours or not self._replaces)

    def _reload(self) -> None:
        """Pass SIGHUP to control once it handles signals. An earlier SIGHUP would kill it."""
        slot = self._control
        self._reload_wanted = slot.child is None or not slot.listens
        if slot.child is not None and slot.listens:
            self._notifier.reloading()
            slot.child.signal(signal.SIGHUP)


def _describe(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    try:
        return signal.Signals(-status).name
    except ValueError:
        return f"signal {-status}"
