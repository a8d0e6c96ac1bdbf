"""Lets a command find the node that runs on this host, and read how it was launched.

A node keeps a note (:class:`Note`) with its options and settings in its lock file.

Ref: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from weftnet.base import pinned_files
from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.sdnotify import is_background
from weftnet.cli.launch.arguments import Words, storable
from weftnet.control.password import OLD_VARIABLE, find_password
from weftnet.control.run_lock import RunLock
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.declaration import declared
from weftnet.options.env_file import WITHOUT_OPTION
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import Settings, digest

#: The fields of the options that only concern how a node was started. The note omits them.
_OF_START: Final = frozenset(("standby", "ready_file"))


class Installation(NamedTuple):
    """Identifies the installed release by the inode of one of its files.

    The node has pinned that file (:mod:`weftnet.base.pinned_files`), so the inode is not reused.
    """

    path: str
    inode: int

    @classmethod
    def on_disk(cls) -> Installation:
        """Return the release that is installed now where this program came from."""
        path = pinned_files.__file__
        try:
            return cls(path, Path(path).stat().st_ino)
        except OSError:
            return cls(path, 0)


class Note(msgspec.Struct):
    """A node's record of its launch. Release 0.6.0 reads and writes it too."""

    options: Words
    #: The field names of the options on the node's command line.
    typed: list[str]
    #: Whether a service manager or ``--detach`` has started the node.
    is_detached: bool
    settings: Settings | None
    #: The digests of the node's inputs besides its settings, such as the password, by name.
    inputs: dict[str, str]
    installation: Installation
    #: False for a node in a pod, and for one of 0.6.0.
    takes_requests: bool = False

    @classmethod
    def of(cls, options: LaunchOptions, typed: Iterable[str], settings: Settings) -> Note:
        """Return the note of a node that this process starts now, with its present variables."""
        words = _words(options)
        return cls(
            words,
            sorted(words.keys() & set(typed)),
            "NOTIFY_SOCKET" in os.environ,
            settings,
            _inputs(options),
            Installation.on_disk(),
            takes_requests=not options.kubernetes,
        )

    def outdated(self, wanted: Note) -> list[str]:
        """List what differs in ``wanted`` besides the settings, such as password or release."""
        names = self.inputs | wanted.inputs
        found = [name for name in names if self.inputs.get(name) != wanted.inputs.get(name)]
        return found + ["the installed release"] * (self.installation != wanted.installation)

    def peers(self) -> str:
        """Return the peers among the options, as JSON."""
        return msgspec.json.encode(self.options.get("peers", [])).decode()

    def value(self, field: str) -> str:
        """Return the value of an option; "" if it has none."""
        return "".join(self.options.get(field, ())).partition("=")[2]


class Node(NamedTuple):
    """A running ``weft launch``.

    ``note`` is None if the node has left no valid one, for example because its disk was full.
    """

    pid: int
    note: Note | None

    @property
    def settings(self) -> Settings | None:
        """The settings of the node's launch; None without a note."""
        return None if self.note is None else self.note.settings

    @property
    def takes_requests(self) -> bool:
        """True if the node's supervisor makes changes itself."""
        return self.note is not None and self.note.takes_requests

    def arguments(self) -> list[str]:
        """Return the arguments of the node's ``weft launch``. Raises ConfigError."""
        words = self._read("cmdline")
        if "launch" not in words:
            raise ConfigError(f"cannot read the command line of the node (pid {self.pid})")
        return words[words.index("launch") + 1 :]

    def interpreter(self) -> Path:
        """Return the path by which the node's Python was started."""
        return Path(*self._read("cmdline")[:1])

    def environ(self) -> dict[str, str]:
        """Return the variables with which the node was started."""
        return dict(entry.partition("=")[::2] for entry in self._read("environ"))

    def is_in_background(self) -> bool:
        """Return whether the node is a background process, with this process's root directory."""
        with suppress(OSError):
            return is_background(self.environ()) and Path(f"/proc/{self.pid}/root").samefile("/")
        return False

    def difference(self, options: LaunchOptions, fields: Iterable[str]) -> str:
        """Return the first of ``fields`` in which the node is known to differ from ``options``.

        Returns "" if there is none.
        """
        if self.note is None:
            return ""
        words, own = _words(options), self.note.options
        return next((f for f in sorted(words.keys() & set(fields)) if words[f] != own.get(f)), "")

    def _read(self, name: str) -> list[str]:
        try:
            content = Path(f"/proc/{self.pid}/{name}").read_bytes()
        except OSError:  # it has ended, or is in another pid namespace
            return []
        return os.fsdecode(content).split("\0")[:-1]


def find(control_socket: Path) -> Node | None:
    """Return the node with this socket, if it runs and holds its lock. Raises ConfigError."""
    lock = RunLock(control_socket)
    if (pid := lock.holder()) is None:
        return None
    try:
        return Node(pid, msgspec.json.decode(lock.note(), type=Note))
    except msgspec.DecodeError:
        return Node(pid, None)


def foreground_options(control_socket: Path) -> Words:
    """Return the options on the command line of a foreground node, which stores none of them."""
    node = find(control_socket)
    if node is None or (note := node.note) is None or note.is_detached:
        return {}
    return {field: note.options[field] for field in declared(LaunchOptions) if field in note.typed}


def is_running(options: LaunchOptions) -> bool:
    """Return whether a node runs here, even as ``weft control`` and ``weft router``.

    Raises ConfigError if a lock cannot be read.
    """
    if find(options.control_socket) is not None:
        return True
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(options.control_socket.with_name("cni.sock")))
        except OSError:
            return False
    return True


def check_options(options: LaunchOptions, given: Iterable[str]) -> None:
    """Raise OptionError if the running node has another value for one of the ``given`` options."""
    if (node := find(options.control_socket)) and (field := node.difference(options, given)):
        remedy = "run 'weft stop', and then this command again"
        if node.takes_requests:
            remedy = "change it with 'weft set'"
        raise OptionError(
            declared(LaunchOptions)[field].name, f"the running node has another value; {remedy}"
        )


def _words(options: LaunchOptions) -> Words:
    if options.ipalloc_range is None:
        options = replace(options, ipalloc_range=DEFAULT_RANGE)
    return {field: words for field, words in storable(options).items() if field not in _OF_START}


def _inputs(options: LaunchOptions) -> dict[str, str]:
    environ = os.environ
    found: dict[str, str | bytes | None] = {name: environ.get(name) for name in WITHOUT_OPTION}
    found["the old password"] = environ.get(OLD_VARIABLE)
    with suppress(ConfigError, OSError):  # the node reports a file that it cannot read
        found["the password"] = find_password(options.password_file, environ).value
        if options.old_password_file is not None:
            found["the old password"] = options.old_password_file.read_bytes()
    return {name: digest(value) for name, value in found.items() if value}
