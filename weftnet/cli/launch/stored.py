"""Reads and writes the stored settings of this host's node, in ``weft.env``.

:class:`Stored` is the file. :class:`Launch` combines its options with those of a command. Options
are "staged" while they wait in a second file for a reload of the service to try them.

Ref: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Container, Iterator, MutableMapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Self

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
from weftnet.options.env_file import ARGS, KNOWN, EnvFile, split_words
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import ONCE, Change, Settings
from weftnet.options.variables import SECRETS
from weftnet.state.key_files import KeyFiles

ENV_FILE: Final = Path("/etc/weft/weft.env")
#: The settings file of a node in its own namespaces, as in a lab. Such a node shares /etc with the
#: host's node, and so cannot use the same file.
GUEST_FILE: Final = Path(f"{DEFAULT_PREFIX}launch.env")
#: This variable is set for a service whose WEFT_ARGS are staged, and not yet in the file.
STAGED: Final = "WEFT_STAGED"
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

    def words(self) -> Words:
        """Return the stored options. Raises StartRefusedError if they are invalid."""
        context = parse(self.file.arguments, str(self.path))
        words = words_by_field(LaunchOptions(**context.params), LaunchOptions)
        typed = typed_in(context) - ONCE
        return {name: each for name, each in words.items() if each and name in typed}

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

    def restore(self) -> None:
        """Undo :meth:`save`. Raises ConfigError."""
        if not self._has_saved:
            return
        if self._read() == self._written:
            _write(self.path, self._content)
            self._written = self._content
        else:
            self.save(self.file.arguments if ARGS in self.file.variables else None)

    @contextmanager
    def staging(self, arguments: list[str]) -> Iterator[None]:
        """Stage these options for a reload during the block, unless the file already has them.

        Raises ConfigError if the staged file cannot be written.
        """
        staged = staged_path(self.path)
        # If the options are not new, remove any staged file that a power cut has left.
        is_new = arguments != self.file.arguments
        if is_new or staged.exists():
            _write(staged, EnvFile(b"", "").with_arguments(arguments) if is_new else b"")
        try:
            yield
        finally:
            with suppress(OSError):
                staged.unlink()

    def _read(self) -> bytes:
        try:
            return self.path.read_bytes()
        except FileNotFoundError:
            return b""
        except OSError as err:
            raise ConfigError(f"cannot read {self.path}: {err.strerror}") from err


def staged_path(path: Path) -> Path:
    """Return the file in which a command stages options for the reload that it waits for."""
    return path.with_name(f".{path.name}.staged")


def _write(path: Path, content: bytes) -> None:
    try:
        _replace(path.resolve(), content)
    except OSError as err:
        raise ConfigError(f"cannot write {path}: {err.strerror}") from err


class Launch:
    """The settings with which a command wants the node to run, and the ``stored`` settings.

    Without ``keeps``, ``changes`` replace all stored options. With ``keeps``, they replace only the
    options that they name, and an empty list of words removes an option. ``stored`` is None for an
    additional node, which has another control socket and stores nothing.

    The attribute ``arguments`` has the words to store. The attribute ``once`` has the words that
    apply only to this launch.

    Raises:
        StartRefusedError: the stored options are needed, and are invalid.
    """

    def __init__(
        self, stored: Stored | None, changes: Words, *, keeps: bool, no_password: bool = False
    ) -> None:
        self._stored = stored
        self._file = EnvFile(b"", "") if stored is None else stored.file
        self.path = "" if stored is None else str(stored.path)
        self.variables = self._file.variables
        self._uses_stored = False
        #: False for ``weft set`` and an upgrade, which neither print nor rewrite the options
        #: they keep.
        self._is_launch = False
        try:
            self._before = {} if stored is None else stored.words()
        except StartRefusedError as err:
            if keeps:
                raise
            notify(f"{service.WARNING}{err}; none of these options is used")
            self._before = {}
        after = (self._before if keeps else {}) | changes
        self._after = {field: words for field, words in after.items() if words}
        is_same = keeps and self._after == self._before
        as_written = [w for w in self._file.arguments if w.partition("=")[0] != NO_SNOOPING]
        self.arguments = as_written if is_same else command_line(self._after)
        self.once = ["--no-password"] if no_password else []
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
        launch = cls(stored, changes, keeps=keeps, no_password=options.no_password)
        launch._is_launch, launch._uses_stored = True, keeps and typed <= _KEEPING
        if keeps and not launch._uses_stored:
            launch._refuse_omissions(changes)
        return launch

    def _refuse_omissions(self, changes: Words) -> None:
        """Raise ConfigError if ``changes`` leave a stored option or peer out.

        Dropping the option could open the node, as for ``--host``. Keeping it could too, as for a
        ``--trusted-subnets`` that a script means to remove.
        """
        omitted = [each for field, each in self._before.items() if field not in changes]
        if peers := changes.get("peers"):
            omitted += ([each] for each in self._before.get("peers", ()) if each not in peers)
        if omitted:
            raise ConfigError(
                f"this launch leaves out {' '.join(map(_shown, omitted))}, stored in {self.path}; "
                "change single options and peers with 'weft set', or add --no-stored-options to "
                "replace them all"
            )

    def options(self) -> LaunchOptions:
        """Return the options of the node. Raises StartRefusedError for an invalid variable."""
        return options_of(self._context)

    def explicit(self) -> frozenset[str]:
        """Return the field names of the options that ``arguments`` or a variable set."""
        return explicit(self._context)

    @cached_property
    def _context(self) -> Any:
        """The parsed options. This also sets the file's variables in this process, if unset."""
        os.environ.update({k: v for k, v in self.variables.items() if not os.environ.get(k)})
        return parse([*self.once, *self.arguments], self.path)

    def check_state_stays(self, *, is_running: bool) -> None:
        """Raise OptionError if a new bridge or ``--db-prefix`` would leave containers behind."""
        if not self.path or {"bridge", "db_prefix"}.isdisjoint(self.changed()):
            return
        from weftnet.state.store import state_path  # imported late: the supervisor needs no SQLite

        options = self.options()
        before = options_of(parse(command_line(self._before), self.path))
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

    def save_without(self, names: Container[str]) -> None:
        """Store the options, but the previous values of those with these names.

        Raises ConfigError.
        """
        refused = {field for field, each in declared(LaunchOptions).items() if each.name in names}
        if self._stored is not None and refused.intersection(self.changed()):
            words = {field: each for field, each in self._after.items() if field not in refused}
            words |= {field: each for field, each in self._before.items() if field in refused}
            self._stored.save(command_line(words))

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
        before, after = self._before, self._after
        return [name for name in before | after if before.get(name) != after.get(name)]

    def adds_peers(self, typed: LaunchOptions) -> bool:
        """Return whether the ``typed`` options have peers, or a peers file that is not stored."""
        return bool(typed.peers or (typed.static and "static" not in self._before))

    def changes(self) -> list[Change]:
        """List what is removed from the file and added to it."""
        before, after = (Settings.of(command_line(w), {}) for w in (self._before, self._after))
        return before.changes_to(after) if self.path else []

    def describe(self, *, is_stored: bool) -> Iterator[list[str]]:
        """Yield the lines of each message about stored options that are used or change."""
        yield from ([f"{service.WARNING}{each}"] for each in self._file.warnings)
        kept = [each for name, each in self._before.items() if self._after.get(name) == each]
        if self._uses_stored and kept:
            yield [f"using the options in {self.path}: {' '.join(map(_shown, kept))}"]
        if (changes := self.changes()) and ARGS in self.variables:
            verb = "changing" if is_stored else "only this run differs from"
            yield [f"{verb} the options in {self.path}:", *map(str, changes)]

    def save(self, *, with_once: bool = False) -> None:
        """Store the options. Raises ConfigError.

        ``with_once`` also stores the words in ``once``, because a starting service gets its options
        only from the file.
        """
        is_new = self.arguments != self._file.arguments
        if self._stored is not None and (self._is_launch or is_new or self.once):
            self._stored.save([*(self.once if with_once else ()), *self.arguments])

    def staging(self) -> AbstractContextManager[None]:
        """Stage the options for a reload of the service during the block. Raises ConfigError."""
        assert self._stored is not None
        return self._stored.staging([*self.once, *self.arguments])

    def restore(self) -> None:
        """Undo :meth:`save`. Raises ConfigError."""
        if self._stored is not None:
            self._stored.restore()


def correct_service(words: list[str], path: Path, environ: MutableMapping[str, str]) -> list[str]:
    """Check a service's settings file, correct what systemd has misread, and return the words.

    ``words`` is the service's command line. Everything that systemd has read correctly stays as it
    was passed, so drop-ins keep their effect. The function corrects ``environ`` in place, and adds
    the settings of this launch to it.

    Raises:
        StartRefusedError: the file has a mistake.
    """
    passed = arguments = split_words(environ.get(ARGS, ""))
    variables = {name: environ[name] for name in KNOWN if name in environ}
    try:
        file = Stored(path).file
    except StartRefusedError:
        raise
    except ConfigError as err:  # unlike systemd, the service may not read other users' files
        notify(f"{service.WARNING}{err}, so it is not checked; make root its owner")
    else:
        for line in file.warnings:
            notify(f"{service.WARNING}{line}")
        misread, variables = file.variables, file.variables
        if words[:1] == ["router"]:
            misread = {k: v for k, v in misread.items() if k not in (ARGS, *SECRETS)}
        if environ.pop(STAGED, ""):
            misread.pop(ARGS, None)
        environ.update(misread)
        if ARGS in misread:
            arguments = file.arguments
            words = [words[0], *with_words(words[1:], passed, arguments)]
    if _position(words, arguments) is None:  # a drop-in has left $WEFT_ARGS out of ExecStart=
        arguments = words[1:]
    if words[:1] != ["router"]:
        environ.update(Settings.of(arguments, variables, str(path)).to_environ())
    return words


def with_words(words: list[str], old: list[str], new: list[str]) -> list[str]:
    """Return a command line with ``new`` in the place of ``old``, if it has those words."""
    at = _position(words, old)
    return words if at is None else [*words[:at], *new, *words[at + len(old) :]]


def _position(words: list[str], part: list[str]) -> int | None:
    starts = range(len(words) - len(part), -1, -1)
    return next((at for at in starts if words[at : at + len(part)] == part), None)


def _shown(words: list[str]) -> str:
    return shlex.join("--password=..." if w.startswith("--password=") else w for w in words)


def _replace(path: Path, content: bytes) -> None:
    """Replace a file atomically, with its owner and mode; without content, remove it."""
    if not content:
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(exist_ok=True, mode=0o700 if path == GUEST_FILE else 0o755)
    mode, owner = 0o600, None  # a new file is private, since the operator may add a password
    if path.exists():
        old = path.stat()
        mode, owner = stat.S_IMODE(old.st_mode), (old.st_uid, old.st_gid)
    replace_file(path, content, mode, owner=owner, writer=os.getpid())
