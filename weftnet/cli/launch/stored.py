"""Reads and writes the stored settings of this host's node, in ``weft.env``.

:class:`Stored` is the file. :class:`Launch` combines its options with those of a command.

Ref: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Self

import msgspec
import typer

from weftnet.base.errors import ConfigError, OptionError, StartRefusedError
from weftnet.base.files import replace_file
from weftnet.cli.launch import service
from weftnet.cli.launch.arguments import (
    Words,
    command_line,
    explicit,
    given,
    options_of,
    parse,
    typed_in,
)
from weftnet.cli.legacy import NO_SNOOPING
from weftnet.cli.terminal import notify
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.options.common import DEFAULT_PREFIX
from weftnet.options.declaration import declared, words_by_field
from weftnet.options.env_file import ARGS, EnvFile
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import ONCE, Change, Settings
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import LockRecord, PasswordRecord

ENV_FILE: Final = Path("/etc/weft/weft.env")
#: The settings file of a node in its own namespaces, as in a lab. Such a node shares /etc with the
#: host's node, and so cannot use the same file.
GUEST_FILE: Final = Path(f"{DEFAULT_PREFIX}launch.env")
#: A launch that has no options other than these need not repeat the stored options.
_KEEPING: Final = ONCE | {"resume", "standby"}
#: The key in a context's ``meta`` of the fields whose flags were given as ``--flag=false``.
TURNED_OFF: Final = "weft.turned_off"
#: The options that ``--no-password`` removes.
PASSWORDS: Final = ("password", "password_file", "old_password_file")


class Stored:
    """The settings file, as it was when the command began. The file need not exist.

    Raises:
        ConfigError: the file cannot be read, or has a mistake.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.path = path or (ENV_FILE if service.is_on_host() else GUEST_FILE)
        self._content = self._written = self._read()
        self._has_saved = False
        self.file = EnvFile(self._content, str(self.path))

    def save(self, arguments: list[str] | None) -> None:
        """Store these options; None removes WEFT_ARGS from the file. Raises ConfigError."""
        present = self._read()
        # If somebody has edited the file meanwhile, keep those edits.
        is_edited = present != self._written
        content = present if is_edited else self._content
        file = EnvFile(content, str(self.path))
        if ARGS not in file.variables or arguments != file.arguments:
            content = file.with_arguments(arguments)
        if content != present:
            _write(self.path, content)
            self._has_saved = True
        if not is_edited:
            self._written = content

    def is_edited(self) -> bool:
        """Return whether somebody else has changed the file meanwhile. Raises ConfigError."""
        return self._read() != self._written

    def check_writable(self) -> None:
        """Raise ConfigError if the file could not be replaced now, as on a full disk."""
        trial = (target := self.path.resolve()).with_name(f".{target.name}.trial")
        try:
            _replace(trial, self._content + b"\n")
            trial.unlink()
        except OSError as err:
            raise ConfigError(f"cannot write {self.path}: {err.strerror}") from err

    def restore(self) -> None:
        """Undo :meth:`save`. Raises ConfigError."""
        if not self._has_saved:
            return
        if not self.is_edited():
            _write(self.path, self._content)
            self._written = self._content
        else:
            self.save(self.file.arguments if ARGS in self.file.variables else None)

    def _read(self) -> bytes:
        try:
            return self.path.read_bytes()
        except FileNotFoundError:
            return b""
        except OSError as err:
            raise ConfigError(f"cannot read {self.path}: {err.strerror}") from err


def words_of(arguments: Sequence[str], path: str) -> Words:
    """Return the options among ``arguments``, which come from the file ``path``, if any.

    Raises:
        ConfigError: the arguments are invalid.
    """
    context = parse(arguments, path)
    words = words_by_field(LaunchOptions(**context.params), LaunchOptions)
    typed = typed_in(context) - ONCE
    return {name: each for name, each in words.items() if each and name in typed}


def _write(path: Path, content: bytes) -> None:
    try:
        _replace(path.resolve(), content)
    except OSError as err:
        raise ConfigError(f"cannot write {path}: {err.strerror}") from err


class Edit(msgspec.Struct):
    """What a command changes in a node's options.

    Without ``keeps``, ``changes`` replace all options. With ``keeps``, they replace only the
    options that they name, and an empty list of words removes an option.
    """

    changes: Words = {}
    keeps: bool = True
    no_password: bool = False


class Launch:
    """The settings that result from an ``edit`` of the ``stored`` ones.

    ``words`` are the arguments on the node's own command line. If ``stored`` is None, the node has
    no file, and the edit applies to these words.

    The attribute ``arguments`` has the words to store. The attribute ``once`` has the words that
    apply only to this launch.

    Raises:
        StartRefusedError: the stored options are needed, and are invalid.
    """

    def __init__(self, stored: Stored | None, edit: Edit, words: Sequence[str] = ()) -> None:
        self.edit = edit
        self.stored = stored
        self._file = EnvFile(b"", "") if stored is None else stored.file
        self.path = "" if stored is None else str(stored.path)
        self.variables = self._file.variables
        self._fixed = () if stored is None else words
        written = words if stored is None else self._file.arguments
        self._uses_stored = False
        #: False for ``weft set`` and an upgrade, which neither print nor rewrite the options
        #: they keep.
        self._is_launch = False
        try:
            #: The options before the edit.
            self.before = words_of(written, self.path)
        except StartRefusedError as err:
            if edit.keeps:
                raise
            notify(f"{service.WARNING}{err}; none of these options is used")
            self.before = {}
        after = (self.before if edit.keeps else {}) | edit.changes
        #: The options after the edit.
        self.after = {field: each for field, each in after.items() if each}
        is_same = edit.keeps and self.after == self.before
        as_written = [word for word in written if word.partition("=")[0] != NO_SNOOPING]
        self.arguments = as_written if is_same else command_line(self.after)
        self.once = ["--no-password"] if edit.no_password else []
        self.settings = Settings.of(self.arguments, self.variables, self.path)

    @classmethod
    def of(
        cls,
        context: typer.Context,
        options: LaunchOptions,
        stored: Stored | None,
        inherited: Words | None = None,
    ) -> Self:
        """Return the settings of ``weft launch``. A launch without options uses the stored ones.

        ``inherited`` are the options on the command line of the node that a standby replaces.

        Raises:
            ConfigError: the launch has options, but omits a stored option or peer.
        """
        typed = typed_in(context)
        gone = [*(PASSWORDS if options.no_password else ()), *["peers"] * options.resume]
        gone += (*["resume"] * bool(options.peers), *context.meta.get(TURNED_OFF, ()))
        # A variable of the caller, such as WEAVE_MTU, changes only its own option. Unlike an option
        # on the command line, it does not require that the other stored options are repeated.
        changes: Words = {field: [] for field in gone} | given(options, typed)
        changes = (inherited or {}) | changes
        keeps = not options.no_stored_options
        launch = cls(stored, Edit(changes, keeps, options.no_password))
        launch._is_launch, launch._uses_stored = True, keeps and typed <= _KEEPING
        if keeps and not launch._uses_stored:
            launch._refuse_omissions(changes)
        return launch

    def _refuse_omissions(self, changes: Words) -> None:
        """Raise ConfigError if ``changes`` leave a stored option or peer out.

        Dropping the option could open the node, as for ``--host``. Keeping it could too, as for a
        ``--trusted-subnets`` that a script means to remove.
        """
        omitted = [each for field, each in self.before.items() if field not in changes]
        if peers := changes.get("peers"):
            omitted += ([each] for each in self.before.get("peers", ()) if each not in peers)
        if omitted:
            raise ConfigError(
                f"this launch leaves out {' '.join(map(_shown, omitted))}, stored in {self.path}; "
                "change single options and peers with 'weft set', or add --no-stored-options to "
                "replace them all"
            )

    def options(self) -> LaunchOptions:
        """Return the options of the node. Raises StartRefusedError for an invalid variable."""
        return options_of(self.context)

    def explicit(self) -> frozenset[str]:
        """Return the field names of the options that ``arguments`` or a variable set."""
        return explicit(self.context)

    @cached_property
    def context(self) -> Any:
        """The parsed options. This also sets the file's variables in this process, if unset."""
        os.environ.update({k: v for k, v in self.variables.items() if not os.environ.get(k)})
        return parse([*self.once, *self._fixed, *self.arguments], self.path)

    def check_state_stays(self, *, is_running: bool) -> None:
        """Raise OptionError if a new bridge or ``--db-prefix`` would leave containers behind."""
        if not self.path or {"bridge", "db_prefix"}.isdisjoint(self.changed()):
            return
        from weftnet.state.store import state_path  # imported late: the supervisor needs no SQLite

        options = self.options()
        before = options_of(parse(command_line(self.before), self.path))
        if not any(Path("/sys/class/net", before.bridge, "brif").glob(f"{HOST_PREFIX}*")):
            return
        if options.bridge != before.bridge:
            problem = f"this host's containers are on {before.bridge}; detach them first"
            raise OptionError("--weave-bridge", problem)
        has_left_keys = KeyFiles(before.db_prefix).has_list
        has_left_keys &= not KeyFiles(options.db_prefix).has_list
        has_state = os.path.lexists(state_path(options.db_prefix))
        is_moved = has_state and not (is_running or has_left_keys)
        if options.db_prefix != before.db_prefix and not is_moved:
            raise OptionError(
                "--db-prefix",
                f"this host's containers need the state in {before.db_prefix}*; stop the node and "
                "move those files, or detach the containers",
            )

    def had_options(self) -> bool:
        """Return whether the file has options."""
        return bool(self._file.arguments)

    def had_password(self) -> bool:
        """Return whether the file gives the node a password."""
        return self._file.has_password()

    def has_password(self) -> bool:
        """Return whether the file will give the node a password."""
        return EnvFile(self._file.with_arguments(self.arguments), self.path).has_password()

    def changed(self) -> list[str]:
        """List the fields of the options that differ from the stored ones."""
        before, after = self.before, self.after
        return [name for name in before | after if before.get(name) != after.get(name)]

    def adds_peers(self, typed: LaunchOptions) -> bool:
        """Return whether the ``typed`` options have peers, or a peers file that is not stored."""
        return bool(typed.peers or (typed.static and "static" not in self.before))

    def changes(self) -> list[Change]:
        """List what is removed from the file and added to it."""
        before, after = (Settings.of(command_line(w), {}) for w in (self.before, self.after))
        return before.changes_to(after) if self.path else []

    def describe(self, *, is_stored: bool) -> Iterator[list[str]]:
        """Yield the lines of each message about stored options that are used or change."""
        yield from ([f"{service.WARNING}{each}"] for each in self._file.warnings)
        kept = [each for name, each in self.before.items() if self.after.get(name) == each]
        if self._uses_stored and kept:
            yield [f"using the options in {self.path}: {' '.join(map(_shown, kept))}"]
        if (changes := self.changes()) and ARGS in self.variables:
            verb = "changing" if is_stored else "only this run differs from"
            yield [f"{verb} the options in {self.path}:", *map(str, changes)]

    def save(self, refused: Container[str] = (), *, with_once: bool = False) -> None:
        """Store the options. Raises ConfigError.

        The options whose names are in ``refused`` keep their stored values. ``with_once`` also
        stores the words in ``once``, because a starting node gets its options only from the file.
        If somebody has edited the file meanwhile, the edit of this launch is applied on top.
        """
        if self.stored is not None and not with_once and self.stored.is_edited():
            Launch(Stored(self.stored.path), self.edit).save(refused)
            return
        arguments = self.arguments
        if kept := {f for f in self.changed() if declared(LaunchOptions)[f].name in refused}:
            words = {field: each for field, each in self.after.items() if field not in kept}
            arguments = command_line(words | {f: self.before.get(f, []) for f in kept})
        is_new = self.arguments != self._file.arguments
        if self.stored is not None and (self._is_launch or is_new or self.once):
            self.stored.save([*(self.once if with_once else ()), *arguments])

    def undoing(self) -> ExitStack:
        """Return the steps that put the stored settings back after a node has failed to start.

        A new node may already have recorded whether it has a password, and these records must match
        the previous options again.
        """
        prefix, undo = self.options().db_prefix, ExitStack()
        record, members = PasswordRecord(prefix), KeyFiles(prefix).members
        had_password = record.exists()
        undo.callback(lambda: record.save(had_password or members.exists()))
        if (lock := LockRecord(prefix)).exists():
            undo.callback(lock.save, True)
        if self.had_password():  # stored options may be older than the password record
            with suppress(ConfigError):  # if this fails, the node writes the record itself
                record.save(True)
        if self.stored is not None:
            undo.callback(self.stored.restore)
        return undo


def _shown(words: list[str]) -> str:
    return shlex.join("--password=..." if w.startswith("--password=") else w for w in words)


def _replace(path: Path, content: bytes) -> None:
    """Replace a file atomically, with its owner and mode; without content, remove it."""
    if not content:
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(exist_ok=True, mode=0o700 if path.parent == GUEST_FILE.parent else 0o755)
    mode, owner = 0o600, None  # a new file is private, since the operator may add a password
    if path.exists():
        old = path.stat()
        mode, owner = stat.S_IMODE(old.st_mode), (old.st_uid, old.st_gid)
    replace_file(path, content, mode, owner=owner, writer=os.getpid())
