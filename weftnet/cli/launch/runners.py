"""Defines the runners, which start and replace a detached node.

:class:`Services` runs the node under systemd, and :class:`Background` as a plain background
process. Both classes have the same methods, which :mod:`weftnet.cli.launch.converge` calls.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

from weftnet.base.errors import ConfigError
from weftnet.cli.launch import launcher, running, service
from weftnet.cli.launch.running import RELEASE, Node
from weftnet.cli.launch.stored import Launch
from weftnet.cli.terminal import notify
from weftnet.options.settings import is_variable

#: The log of a node without systemd.
LOG: Final = Path("/var/log/weft.log")
#: The log file, in memory, that is used if the disk is full, read-only or broken.
_VOLATILE_LOG: Final = Path("/run/weft.log")


class Services:
    """The node under its systemd ``units``, which take their options from the stored file.

    ``node`` is None if the units are inactive, or if their node has another control socket.
    """

    summary = "the node is running, and starts at every boot; see weft status"

    def __init__(self, units: Sequence[str], node: Node | None) -> None:
        self.units = units
        self.node = node
        self._restarted: Sequence[str] = ()

    def environ(self, launch: Launch) -> Mapping[str, str]:
        """Return the variables that the node gets, as far as this process knows them."""
        return launch.variables

    def outdated(self, launch: Launch) -> list[str]:
        """List the changes since the node's start that are not settings, such as the release."""
        if self.node is None:
            return [RELEASE]
        return self.node.outdated(launch.options(), self.environ(launch))

    def start(self, launch: Launch) -> None:
        """Start the node. Raises ConfigError."""
        launch.save(with_once=True)
        # The node renames Weave Net's state file, so allow the units to write to that directory.
        # Normally they may write only to their own directories.
        adopted = launch.options().adopt_db
        with service.writing_to(Path(adopted).parent if adopted else None, self.units):
            service.start(self.units)

    def replace(self, launch: Launch) -> None:
        """Replace the running node. Raises ConfigError."""
        if service.hands_over(self.units):
            # Keep the new options in a second file until they have worked, so that a power cut
            # cannot leave untried options in weft.env.
            with launch.staging():
                service.reload()
        else:
            launch.save(with_once=True)
            self._restarted = self.units if self._concerns_router(launch) else self.units[:1]
            # The user has stopped the service, and a restart would start it again.
            if service.is_stopped(self.units[0]):
                raise ConfigError(f"{self.units[0]} is stopped; repeat the command")
            service.restart(self._restarted)
        if not self._has_options(launch):
            raise ConfigError(
                f"the node has not taken the options; if 'systemctl cat {self.units[0]}' has "
                "$WEFT_ARGS in ExecStart=, repeat the command"
            )

    def bring_back(self) -> bool:
        """Make sure that a node runs after a failed :meth:`replace`.

        Returns False if the user has stopped the service.

        Raises:
            ConfigError: the node does not start.
        """
        if service.is_stopped(self.units[0]):
            return False
        if self._restarted:
            service.restart(self._restarted)
        elif service.has_failed(self.units[0]):
            # The predecessor has died in the handover, and systemd has not restarted the unit.
            service.restart(self.units)
        return True

    def _has_options(self, launch: Launch) -> bool:
        """Return whether the node runs with the launch's options.

        Variables are not compared, because the node reads them from the file itself.
        """
        node = running.find(launch.options().control_socket)
        own = None if node is None else node.settings
        return own is not None and all(map(is_variable, own.differing(launch.settings)))

    def _concerns_router(self, launch: Launch) -> bool:
        """Return whether the router's service must restart too.

        That service takes no options, so only a changed variable or release concerns it.
        """
        own = self.node and self.node.settings
        if own is None or RELEASE in self.outdated(launch):
            return True
        return any(map(is_variable, own.differing(launch.settings)))


class Background:
    """The node as a background process, which lasts until the next boot."""

    def __init__(self, node: Node | None, control_socket: Path) -> None:
        self.node = node
        self._control_socket = control_socket
        self._previous = None if node is None else (node.arguments(), node.environ())
        self._log = LOG

    @property
    def summary(self) -> str:
        """The last line of a command that has started the node."""
        lifetime = "the node runs until weft stop or the next boot"
        return f"{lifetime}, and logs to {self._log}; see weft status"

    def environ(self, launch: Launch) -> Mapping[str, str]:
        """Return the variables that the node gets."""
        return os.environ | launch.settings.to_environ()

    def outdated(self, launch: Launch) -> list[str]:
        """List the changes since the node's start that are not settings, such as the release."""
        assert self.node is not None
        found = self.node.outdated(launch.options(), self.environ(launch))
        return found if RELEASE in found or self.node.runs_this_program() else [*found, RELEASE]

    def start(self, launch: Launch) -> None:
        """Start the node. Raises ConfigError."""
        self._start(_arguments(launch), self.environ(launch))

    def replace(self, launch: Launch) -> None:
        """Replace the running node. Raises ConfigError."""
        node, environ = self.node, self.environ(launch)
        assert node is not None
        with launcher.replacing(self._control_socket):
            self._logging(lambda log: launcher.replace(node, _arguments(launch), environ, log))

    def bring_back(self) -> bool:
        """Get the previous node running after a failed :meth:`replace`. Raises ConfigError."""
        assert self.node is not None
        assert self._previous is not None
        if not launcher.goes_on(self.node, self._control_socket):
            self._start(*self._previous)
        return True

    def _start(self, arguments: Sequence[str], environ: Mapping[str, str]) -> None:
        def explain_wait() -> None:
            notify(f"waiting for the node to become ready; see {self._log}")

        self._logging(lambda log: launcher.start(arguments, environ, log, explain_wait))

    def _logging(self, gets_ready: Callable[[IO[bytes]], bool]) -> None:
        """Call ``gets_ready``, which launches a node, with the open log file.

        Raises:
            ConfigError: the node did not become ready. The message is the reason that it
                has logged.
        """
        with self._open_log() as log:
            begin = log.tell()
            if not gets_ready(log):
                log.seek(begin)
                reason = service.find_reason(log.read().decode(errors="replace"))
                raise ConfigError(reason or f"the node did not start; see {self._log}")

    def _open_log(self) -> IO[bytes]:
        try:
            return self._log.open("a+b")
        except OSError as err:
            if err.errno not in (errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EIO):
                raise
            notify(f"{service.WARNING}cannot write {self._log}: {err.strerror}")
        self._log = _VOLATILE_LOG
        return self._log.open("a+b")


Runner = Services | Background


def _arguments(launch: Launch) -> list[str]:
    return ["--no-stored-options", *launch.once, *launch.arguments]


def find_running(control_socket: Path, *, is_hosts_own: bool) -> Runner | None:
    """Return the runner of the node with this control socket.

    Returns None if the node is down, or if neither our units nor ``--detach`` started it. Only the
    host's own node can be a service; an additional node with another control socket cannot.
    """
    node = running.find(control_socket)
    units = service.units() if is_hosts_own else ()
    if service.is_running(units, node and node.pid):
        return Services(units, node)
    return Background(node, control_socket) if node and node.is_in_background() else None


def for_start(control_socket: Path, *, is_hosts_own: bool) -> Runner:
    """Return the runner that starts a stopped node."""
    units = service.units() if is_hosts_own else ()
    return Services(units, None) if units else Background(None, control_socket)
