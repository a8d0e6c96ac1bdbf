"""The messages by which a command asks a node's supervisor for a change, and the command's side.

The supervisor serves one connection at a time on a socket that only root can use. Each side sends
lines of JSON: the supervisor a :class:`Greeting`, the command a :class:`Request`, and the
supervisor a :class:`Result`. Once the request has arrived, the change no longer needs the command.

A command of one release asks the supervisor of the preceding one, so a new field needs a default.

Ref: docs/design/supervision.md#changes.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.importing import with_our_code
from weftnet.cli.launch.running import Note
from weftnet.cli.launch.stored import Edit
from weftnet.control.run_lock import RunLock
from weftnet.options.env_file import WITHOUT_OPTION
from weftnet.options.variables import SECRETS

SOCKET_NAME: Final = "launch.sock"
#: The variables that a launch may take from its caller, and never stores.
UNSTORED: Final = (*SECRETS, *WITHOUT_OPTION)
#: Maximum wait for a node that is starting, or is busy with another change.
_TURN_S: Final = 180.0
_POLL_S: Final = 0.05


class Program(msgspec.Struct, frozen=True):
    """An installation of Weftnet, as the interpreter and the PYTHONPATH that run it."""

    python: str
    path: str

    @classmethod
    def own(cls) -> Program:
        """Return the installation that this process runs."""
        return cls(sys.executable, with_our_code(os.environ).get("PYTHONPATH", ""))


class Greeting(msgspec.Struct):
    """The node's present settings. ``words`` are the arguments on its own command line."""

    note: Note
    words: list[str]


class Request(msgspec.Struct):
    """A request to apply an edit, the settings file and the installed release."""

    edit: Edit
    #: The command's installation. The node runs from it afterwards if ``moves`` is set, or if the
    #: node's own interpreter is gone.
    program: Program = msgspec.field(default_factory=Program.own)
    moves: bool = False
    #: The values that replace the node's own for the variables in :data:`UNSTORED`.
    variables: dict[str, str] | None = None


class Result(msgspec.Struct):
    """How a request has ended."""

    is_restarted: bool = False
    #: What had changed besides the settings, such as the release.
    outdated: list[str] = []
    #: Why the node has not changed, or else why it has not applied an option.
    error: str = ""
    #: The names of the options that the node has not applied, for the sake of its containers.
    refused: list[str] = []
    #: False if the supervisor cannot write the settings file, for example in its sandbox.
    is_stored: bool = True


class Turn(NamedTuple):
    """A command's connection to a supervisor that waits for its request."""

    greeting: Greeting
    stream: BinaryIO

    def ask(self, request: Request) -> Result:
        """Send the request, and wait for its result. Raises ConfigError if the node ends."""
        with suppress(OSError):
            os.write(self.stream.fileno(), msgspec.json.encode(request) + b"\n")
            if line := self.stream.readline():
                return msgspec.json.decode(line, type=Result)
        raise ConfigError("the node has been stopped, or has died, during the change")


@contextmanager
def taking_turn(control_socket: Path) -> Iterator[Turn | None]:
    """Wait until the supervisor takes a request. Yield None if no node runs.

    Raises:
        ConfigError: the supervisor does not respond in time.
    """
    deadline_s = time.monotonic() + _TURN_S
    while (pid := RunLock(control_socket).holder()) is not None:
        if time.monotonic() > deadline_s:
            raise ConfigError(f"the node (pid {pid}) takes no change; see its log, or restart it")
        with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as stream:
            sock.settimeout(_TURN_S)
            line = b""
            with suppress(OSError):  # the node is starting, stopping, or executing a new release
                sock.connect(str(control_socket.with_name(SOCKET_NAME)))
                line = stream.readline()
            if line:
                sock.settimeout(None)
                yield Turn(msgspec.json.decode(line, type=Greeting), stream)
                return
        time.sleep(_POLL_S)
    yield None
