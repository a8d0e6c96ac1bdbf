"""Implements the checks of ``weft doctor`` about the node's processes and options.

It also requests the node's proofs: the tests in which the node sends packets to its containers and
to other hosts (``POST /doctor``).

Ref: docs/troubleshoot/README.md#what-the-doctor-proves.
"""

from __future__ import annotations

import os
from concurrent.futures import Executor
from contextlib import suppress
from functools import cached_property
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from weftnet.api.http_addr import UnixAddr, parse_http_addrs
from weftnet.base.errors import ConfigError, OptionError, PlatformError, WeftError
from weftnet.base.node_container import in_container
from weftnet.cli import client, pod
from weftnet.cli.launch import running, service
from weftnet.cli.launch.arguments import command_line, options_of, parse
from weftnet.cli.launch.change_checks import check_replacement, check_start
from weftnet.cli.launch.control import with_shared
from weftnet.cli.launch.stored import Edit, Launch, Stored
from weftnet.containers.inventory import host_ends
from weftnet.contract.warnings import WarningCode
from weftnet.control.restarts import RestartLog
from weftnet.control.run_lock import RunLock
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.linux.devices import is_missing
from weftnet.linux.lock_holder import holder_of
from weftnet.linux.open_files import REMEDY, is_exhausted
from weftnet.linux.routes import is_local
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.options.node import LaunchOptions, parse_host
from weftnet.state.store import state_path

_NODE: Final = "node"
_OPTIONS: Final = "options"
#: Time-out of each request to the node. The node ends its proofs a second before this time.
TIMEOUT_S: Final = 7.0
_LAUNCH: Final = "run 'weft launch --detach'"
_HANGS: Final = (
    "check the host's load, and the node's limits of CPU and open files; the watchdog restarts a "
    "process that hangs for 30 s"
)


class NodeUnderTest:
    """The node whose API is at ``http_addr``. Its requests run concurrently in ``threads``.

    Raises:
        ConfigError: an address is invalid.
    """

    def __init__(self, http_addr: str, threads: Executor) -> None:
        paths = (each.path for each in parse_http_addrs(http_addr) if isinstance(each, UnixAddr))
        self._socket: Path | None = next(paths, None)
        self._report = threads.submit(_request_report, http_addr)
        self._proofs = threads.submit(_request_proofs, http_addr)
        self._process: running.Node | None = None
        with suppress(ConfigError):  # only root may read the lock
            self._process = None if self._socket is None else running.find(self._socket)
        self._stored, self.option_checks = self._read_options()

    @property
    def report(self) -> dict[str, Any] | None:
        """The node's JSON report; None if no node has responded."""
        return None if self._report.exception() else self._report.result()

    @property
    def is_down(self) -> bool:
        """True if no process of the node runs, so that its state file can be opened."""
        return self._process is None and self.report is None

    @property
    def options(self) -> LaunchOptions | None:
        """The options of the running node, else those of its next start; None if unknown."""
        return self._running_options or self._stored

    # --- options ---------------------------------------------------------------------------------

    @cached_property
    def _running_options(self) -> LaunchOptions | None:
        if self._process is not None and (note := self._process.note) is not None:
            with suppress(ConfigError):  # a node of another release may have other options
                return options_of(parse(command_line(note.options)))
        return None

    def _read_options(self) -> tuple[LaunchOptions | None, list[Check]]:
        """Parse and check the options with which the node would start again."""
        if os.geteuid() != 0 or pod.in_pod() or in_container():
            return None, []
        try:
            stored = Stored()
            launch = Launch(stored, Edit())
            is_stored = bool(stored.file.variables)
            if is_stored:
                _check_start(launch.options(), launch.explicit(), launch.path)
            settings = self._process and self._process.settings
            is_in_foreground = self._process is not None and not (settings and settings.path)
            if is_in_foreground and (own := self._running_options) is not None:
                _check_start(own, frozenset(vars(own)), "")
            options = with_shared(launch.options(), launch.explicit())
            if is_stored and (note := self._outdated_note(launch)) is not None:
                check_replacement(options, note)
        except ConfigError as err:
            detail = f"the node's next start will fail, or do harm: {err}"
            remedy = "correct that before the node restarts"
            return None, [Check(_OPTIONS, FAIL, detail, remedy, WarningCode.SETTINGS_NOT_APPLIED)]
        warnings = [
            Check(_OPTIONS, WARN, each, "correct that line") for each in stored.file.warnings
        ]
        source = f"those in {launch.path}" if is_stored else "those of the running node"
        valid = [Check(_OPTIONS, OK, f"{source} are valid")] if is_stored or self._process else []
        return options, warnings or valid

    def _outdated_note(self, launch: Launch) -> running.Note | None:
        """Return the running node's record of its launch, if the stored settings now differ.

        The result is None if the node does not respond.
        """
        node = self._process
        if node is None or (own := node.settings) is None or not own.path or self.report is None:
            return None
        return node.note if own.differing(launch.settings) else None

    # --- processes -------------------------------------------------------------------------------

    def checks(self, bridge: str) -> list[Check]:
        """Wait for the node's responses; return the check of control, followed by the proofs."""
        try:
            report = self._report.result()
        except client.NodeUnreachableError as err:
            return [self._unreachable(err, bridge)]
        except client.ApiError as err:
            return [Check(_NODE, FAIL, f"control cannot report: {err}", "see the node's log")]
        if report is None:
            return [Check(_NODE, OK, "the API here is that of Weave Net, or of another program")]
        detail = (
            f"control of release {report['Version']} responds (pid {report['Pids']['Control']})"
        )
        proofs = self._proofs.result()
        if not report["Pids"]["Router"] and (failed := self._failed_start("router", "router")):
            proofs = [failed if each.name == failed.name else each for each in proofs]
        return [Check(_NODE, OK, detail), *proofs]

    def _failed_start(self, name: str, process: str) -> Check | None:
        """Return a failed check if the supervisor cannot start ``process``; otherwise None."""
        if self._socket is None or not (error := RestartLog(self._socket).error(process)):
            return None
        remedy = (
            "remove that cause, and the node starts the process by itself; a restart would not help"
        )
        return Check(name, FAIL, f"{process} cannot start: {error}", remedy)

    def _unreachable(self, err: client.NodeUnreachableError, bridge: str) -> Check:
        if err.denied:
            return Check(_NODE, WARN, "it cannot be tested", "run weft doctor as root")
        if self._lacks_files():
            return Check(_NODE, FAIL, "control has reached its limit of open files", REMEDY)
        if isinstance(err, client.NodeTimeoutError):
            return Check(_NODE, FAIL, f"control does not respond within {TIMEOUT_S:g} s", _HANGS)
        if self._process is not None and (failed := self._failed_start(_NODE, "control")):
            return failed
        if pod.in_pod() or in_container():
            return Check(_NODE, FAIL, "control does not respond", "see the log of this container")
        if (reason := service.failure()) is not None:
            detail = f"{service.UNIT} has failed, or is starting again" + (reason and f": {reason}")
            remedy = f"remove the cause that 'journalctl -u {service.UNIT}' shows, then {_LAUNCH}"
            return Check(_NODE, FAIL, detail, remedy)
        if self._process is not None:
            detail = (
                f"the node runs (pid {self._process.pid}), but control does not respond: it is "
                "starting, or it ends again and again"
            )
            return Check(_NODE, FAIL, detail, "see the node's log")
        has_state = self._stored is not None and state_path(self._stored.db_prefix).exists()
        if err.exit_code == client.EXIT_NOT_LAUNCHED and not has_state:
            return Check(_NODE, OK, "none has been launched, so only the host is checked")
        return self._ended(bridge)

    def _lacks_files(self) -> bool:
        """Return whether control, which has the state file open, is at its limit of open files."""
        options = self.options
        pid = options and holder_of(state_path(options.db_prefix))
        return bool(pid and is_exhausted(pid))

    def _ended(self, bridge: str) -> Check:
        """Return the check of a node that was launched here, and whose processes have ended."""
        has_note = self._socket is not None and RunLock(self._socket).has_note()
        # A first launch that was refused also leaves its record (the note), but creates no bridge.
        has_died = has_note and not is_missing(bridge)
        detail = "the node has died, or its start has failed" if has_died else "the node is stopped"
        count = 0
        with suppress(PlatformError), RouteSocket() as host:
            count = sum(each.alias is not None for each in host_ends(host, bridge))
        if count:
            detail += f"; containers of this host that reach no other host now: {count}"
        return Check(_NODE, FAIL if has_died or count else WARN, detail, _LAUNCH)


def _check_start(options: LaunchOptions, given: frozenset[str], path: str) -> None:
    """Raise ConfigError if a node could not start with these options."""
    check_start(options, given, path)
    host = parse_host(options.host)
    if host and not ip_address(host).is_unspecified and not is_local(host):
        raise OptionError("--host", f"this host does not have the address {host}")


def _request_report(http_addr: str) -> dict[str, Any] | None:
    """Return the report without the MAC addresses; None if the server is not a Weftnet node.

    Raises:
        NodeUnreachableError, ApiError: as :func:`weftnet.cli.client.call`.
    """
    response = client.get(http_addr, "/report", client.JSON, [("macs", "false")], TIMEOUT_S)
    if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        client.check(response)
    with suppress(ValueError):
        if isinstance(found := response.json(), dict) and "Pids" in found:
            return found
    return None


def _request_proofs(http_addr: str) -> list[Check]:
    try:
        records = client.call_json(http_addr, "POST", "/doctor", timeout_s=TIMEOUT_S)
    except WeftError as err:
        state, remedy = FAIL, _HANGS
        status = err.status if isinstance(err, client.ApiError) else None
        if err.denied or status == HTTPStatus.FORBIDDEN:
            state, remedy = WARN, "run weft doctor as root"
        elif status == HTTPStatus.NOT_FOUND:
            state, remedy = WARN, f"to replace the node by this release, {_LAUNCH}"
        reason = "no response in time" if isinstance(err, client.NodeTimeoutError) else err
        return [Check("network", state, f"the node has not tested it: {reason}", remedy)]
    return [Check.from_record(each) for each in records]
