"""Starts the control process, and imports only the code that its kind of node needs.

The kinds are a node on a host, a node in a Kubernetes pod, and a member outside a cluster. The
predecessor is the running node that a standby replaces.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import anyio

from weftnet.base import log, pinned_files
from weftnet.base.errors import ConfigError, StartRefusedError, WeftError
from weftnet.base.importing import importing
from weftnet.base.sdnotify import Notifier, watchdog_interval_s
from weftnet.base.standby import is_standby, report_unready, wait_for_activation
from weftnet.base.watchdog import log_stacks_on_hang
from weftnet.cli.legacy import variable_warnings
from weftnet.control.restarts import RestartLog
from weftnet.linux.lock_holder import holder_of
from weftnet.linux.settings import neighbours
from weftnet.linux.unix_sockets import is_listening
from weftnet.options import shared
from weftnet.options.groups import decode
from weftnet.options.node import ControlOptions
from weftnet.options.settings import LAUNCHED_WITH
from weftnet.state.key_files import KeyFiles

if TYPE_CHECKING:
    from weftnet.control.daemon import MakeControl

#: Maximum time to wait for the predecessor's control to end. After that time the start fails, and
#: the error names the state file or the socket that is still in use.
_PREDECESSOR_S: Final = 30.0
_POLL_S: Final = 0.02

logger = logging.getLogger(__name__)


def run_supervised(encoded: str) -> None:
    """Run control with the supervisor's JSON. Raises WeftError if control cannot start."""
    options = decode(encoded, ControlOptions)
    log.setup(options.log_level, options.log_format)
    run_control(options)


def run_control(options: ControlOptions) -> None:
    """Run control until it is stopped. Raises WeftError if it cannot start."""
    try:
        _run_control(options)
    except WeftError as err:
        RestartLog(options.control_socket).set_error("control", str(err))
        report_unready(Notifier(), str(err))
        raise


def _run_control(options: ControlOptions) -> None:
    with importing():  # import now, so that a standby has done so before it is activated
        from weftnet.base.address_plan import parse_plan
        from weftnet.cli.commands.ranges import resolve_range
        from weftnet.control.daemon import run
        from weftnet.control.kept_options import keep_options
        from weftnet.control.membership.peers_file import with_peers_file
        from weftnet.control.option_checks import check_options

        prepare = _import_kind(options)
    if not options.kubernetes:  # a pod needs no pinning, since the files of its image do not change
        pinned_files.pin(pinned_files.CONTROL)
    log_stacks_on_hang()
    for line in variable_warnings(os.environ, in_pod=options.kubernetes):
        logger.warning("%s", line)
    with refusing_mistakes():
        check_options(options)
    if not options.kubernetes:  # weft kube-init does this for a pod
        done, failed = neighbours.raise_limits()
        for line in (*done, *failed):
            logger.log(logging.WARNING if line in failed else logging.INFO, "%s", line)
    with contextlib.ExitStack() as held:
        if options.kubernetes:
            from weftnet.kube_pod.failures import reporting_failures

            held.enter_context(reporting_failures())
        is_successor = is_standby()
        if options.kubernetes and is_successor:
            from weftnet.kube_pod.preflight import Preflight

            wait_for_activation(Preflight(options).wait_reason)
        else:
            if is_successor:
                from weftnet.control.names import prepare_handover

                _check_standby(with_peers_file(options))
                prepare_handover(options)
            wait_for_activation()
        if is_successor:
            _await_predecessor(options)
        options, not_applied = keep_options(with_peers_file(options))
        resolved = resolve_range(
            options.ipalloc_range,
            options.bridge,
            options.allow_overlap or (),
            options.db_prefix,
            in_pod=options.kubernetes,
            is_optional=options.static is not None,
            plan=parse_plan(options.ipalloc_range6, options.ip_families),
        )
        options = replace(options, ipalloc_range=resolved)
        anyio.run(run, options, prepare(options), not_applied, backend_options={"use_uvloop": True})


@contextlib.contextmanager
def refusing_mistakes() -> Iterator[None]:
    """Turn a ConfigError in the block into StartRefusedError if the options are stored ones.

    A restart would only repeat the mistake. After a StartRefusedError, systemd does not restart
    the node.
    """
    try:
        yield
    except ConfigError as err:
        if LAUNCHED_WITH in os.environ:
            raise StartRefusedError(str(err)) from err
        raise


def with_shared[Options: ControlOptions](options: Options, given: Container[str]) -> Options:
    """Add the options that this host has taken from its inviter, unless they are ``given``."""
    if options.kubernetes:
        return options
    return shared.applied(options, given, shared.read(KeyFiles(options.db_prefix).shared))


def _import_kind(options: ControlOptions) -> Callable[[ControlOptions], MakeControl]:
    """Import the node's kind; return the step that precedes the start of its event loop."""
    if options.kubernetes:
        from weftnet.kube_pod.control import KubeControl

        return KubeControl.prepare
    if options.members_kubeconfig is not None:
        from weftnet.kube_pod.outside import OutsideControl

        return lambda _: OutsideControl
    from weftnet.control.control import Control

    return lambda _: Control


def _check_standby(options: ControlOptions) -> None:
    """Raise ConfigError if the predecessor is too old, or if this standby lacks its password.

    The predecessor's report shows whether it encrypts, even if the password record is missing.
    """
    from weftnet.control.password import check_password, find_password, is_locked_by_default
    from weftnet.kube_pod.running_node import read_report

    running = anyio.run(read_report, options.http_addr)
    if running is not None and (problem := running.release_problem()):
        raise ConfigError(
            f"{problem}; upgrade to 0.6.0 first, or restart the node with 'systemctl restart "
            "weft' (without systemd, run 'weft stop' and launch it again)"
        )
    password = find_password(options.password_file, os.environ)
    is_locked = is_locked_by_default(options, password, has_run=True)
    encrypts = running is not None and running.router.encryption
    check_password(options, password, was_encrypted=encrypts and not is_locked)


def _await_predecessor(options: ControlOptions) -> None:
    """Wait until the previous control has released the state file and the control socket.

    When a supervisor is killed, the kernel releases the node's lock before it has ended control.
    The standby is therefore activated a moment too early.
    """
    from weftnet.state.store import state_path  # imported late: the supervisor needs no SQLite

    deadline = time.monotonic() + _PREDECESSOR_S
    with contextlib.suppress(OSError):  # if the socket is unusable, the start reports that later
        while time.monotonic() < deadline and (
            holder_of(state_path(options.db_prefix)) is not None
            or is_listening(options.control_socket)
        ):
            if watchdog_interval_s():
                Notifier().keep_alive()
            time.sleep(_POLL_S)
