"""Records how a node was started, and works out from that what its children run with.

The supervisor keeps its :class:`Origin` for life. For each change it makes a new :class:`Plan` from
that origin, the settings file as it is then, and the command's edit.

Ref: docs/operate/service.md#the-file-weftenv.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.importing import with_our_code
from weftnet.base.sdnotify import is_background
from weftnet.base.standby import REPLACES
from weftnet.cli.launch import service
from weftnet.cli.launch.control import with_shared
from weftnet.cli.launch.running import Note
from weftnet.cli.launch.stored import Edit, Launch, Stored
from weftnet.cli.launch.supervisor import Commands
from weftnet.cli.processes import control_argv, router_argv, with_named_addresses
from weftnet.cli.terminal import notify
from weftnet.control.password import VARIABLE
from weftnet.options.env_file import ARGS, split_words
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import LAUNCHED_WITH, Settings

#: These variables concern only a node's start.
_OF_START: Final = (ARGS, REPLACES, LAUNCHED_WITH)

log = logging.getLogger(__name__)


class Origin(msgspec.Struct):
    """What a node has from its start, apart from the content of its settings file."""

    #: The arguments on its own command line. Without a file, these are all its options.
    words: list[str]
    environ: dict[str, str]
    #: The settings file, or "" if the node has none.
    path: str = ""
    #: Whether the file's variables override ``environ``, as under systemd.
    file_wins: bool = False

    @classmethod
    def here(cls, words: list[str], path: str = "") -> Origin:
        """Return the origin of this process. Call this before the file's variables are set."""
        return cls(words, {k: v for k, v in os.environ.items() if k not in _OF_START}, path)

    def launch(self, edit: Edit) -> Launch:
        """Read the file, and give this process the variables of the result. Raises ConfigError."""
        stored = Stored(Path(self.path)) if self.path else None
        overridden = stored.file.variables if stored and self.file_wins else {}
        os.environ.clear()
        os.environ.update({k: v for k, v in self.environ.items() if k not in overridden})
        return Launch(stored, edit, self.words)


def read_file(words: list[str], path: str) -> tuple[Origin, list[str]]:
    """Return the origin and all arguments of a starting service or background node.

    ``words`` are the arguments of its ``weft launch``. The variables of the settings file ``path``
    are set in this process.

    Raises:
        ConfigError: the file cannot be read, or has a mistake.
    """
    file = Stored(Path(path)).file
    for line in file.warnings:
        notify(f"{service.WARNING}{line}")
    # A drop-in may set WEFT_ARGS. The unit of 0.6.0 takes it from this file, as systemd reads it,
    # and puts its words on the command line.
    passed = split_words(os.environ.get(ARGS, ""))
    if (others := _without(words, passed)) != words:
        words = others if ARGS in file.variables else words
    elif passed != file.arguments:
        words = [*words, *passed]
    origin = Origin.here(words, path)
    origin.file_wins = not is_background(os.environ)
    origin.environ = {k: v for k, v in origin.environ.items() if v != file.variables.get(k)}
    os.environ.update(file.variables | ({} if origin.file_wins else origin.environ))
    os.environ.update(Settings.of(file.arguments, file.variables, path).to_environ())
    return origin, [*words, *file.arguments]


def _without(words: list[str], part: list[str]) -> list[str]:
    for at in reversed(range(len(words))):
        if words[at : at + len(part)] == part:
            return words[:at] + words[at + len(part) :]
    return words


class Plan(msgspec.Struct):
    """The commands of a node's children, and what they were made from."""

    origin: Origin
    note: Note
    commands: Commands

    @classmethod
    def of(
        cls,
        origin: Origin,
        options: LaunchOptions,
        given: frozenset[str],
        typed: Iterable[str],
        settings: Settings,
    ) -> Plan:
        """Return the plan for these options, and for the present variables of this process.

        ``given`` are the field names of the options that are set, and ``typed`` those of them that
        do not come from a variable.
        """
        options = with_shared(options, given)
        control = control_argv(with_named_addresses(options, given))
        commands = Commands(control, router_argv(options), with_our_code(os.environ))
        return cls(origin, Note.of(options, typed, settings), commands)


def take_password(options: LaunchOptions) -> None:
    """Move a password from the command line to the environment for the child processes."""
    if options.password is None:
        return
    if options.password_file is not None:
        raise ConfigError(
            "--password: cannot be combined with --password-file; use only one of them"
        )
    os.environ[VARIABLE] = options.password
    log.warning("--password shows in the process list; use --password-file")
