"""The stored settings of this host's node: their file, and how a launch uses and changes them.

Source of truth: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, MutableMapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import typer

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.base.files import replace_file
from weftnet.cli.launch import service
from weftnet.cli.launch.env_file import ARGS, SECRETS, EnvFile, split_words
from weftnet.cli.terminal import notify
from weftnet.options.common import DEFAULT_PREFIX
from weftnet.options.declaration import declared, words_by_field
from weftnet.options.node import LaunchOptions

ENV_FILE: Final = Path("/etc/weft/weft.env")
#: For a node in namespaces of its own, as in a lab, which shares /etc with the host's node.
GUEST_FILE: Final = Path(f"{DEFAULT_PREFIX}launch.env")
#: Options that say how to launch this once, and are never stored.
_ONCE: Final = frozenset(("detach", "no_stored_options", "no_password", "join", "join_file"))
#: Options that leave the stored ones in use, if a launch has no others.
_KEEPING: Final = (_ONCE - {"no_stored_options"}) | {"resume", "standby"}
_PASSWORDS: Final = ("password", "password_file", "old_password_file")

#: Field of LaunchOptions → its words on a command line, for the options that are set.
Words = dict[str, list[str]]


class Stored:
    """The file as it was when the command began; it may be missing.

    Raises:
        ConfigError: the file cannot be read, or has a mistake.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.path = path or (ENV_FILE if service.is_on_host() else GUEST_FILE)
        try:
            self._content = self.path.read_bytes()
        except FileNotFoundError:
            self._content = b""
        except OSError as err:
            raise ConfigError(f"cannot read {self.path}: {err.strerror}") from err
        self._written = self._content
        self.file = EnvFile(self._content, str(self.path))

    def save(self, arguments: list[str] | None) -> None:
        """Store these options; None removes their line. Raises ConfigError."""
        is_same = ARGS in self.file.variables and arguments == self.file.arguments
        self._write(self._content if is_same else self.file.with_arguments(arguments))

    def restore(self) -> None:
        """Undo :meth:`save`. Raises ConfigError."""
        self._write(self._content)

    def _write(self, content: bytes) -> None:
        if content != self._written:
            try:
                _replace(self.path.resolve(), content)
            except OSError as err:
                raise ConfigError(f"cannot write {self.path}: {err.strerror}") from err
            self._written = content


class Launch:
    """A ``weft launch`` next to the stored settings, which count if it has no options itself.

    ``arguments`` are the words to store.

    Raises:
        ConfigError: the stored options are needed, and are invalid.
    """

    def __init__(self, context: typer.Context, options: LaunchOptions, stored: Stored) -> None:
        self.stored = stored
        self.uses_stored = typed_in(context) <= _KEEPING
        self._context = context
        self._before = self._stored_words()
        self._after = given(options, typed_in(context))
        if self.uses_stored:  # the caller's variables, such as WEAVE_MTU, change single options
            gone = [*_PASSWORDS] if options.no_password else []
            gone += ["peers"] if options.resume else []
            self._after = {k: v for k, v in self._before.items() if k not in gone} | self._after
        is_same = self.uses_stored and self._after == self._before
        self.arguments = stored.file.arguments if is_same else command_line(self._after)
        self._no_password = options.no_password

    def options(self) -> LaunchOptions:
        """Return the options of the node, with the variables that are set now."""
        found = LaunchOptions(**self._parse(self.arguments).params)
        # typer converts values only when it calls a command
        paths: dict[str, Any] = {
            name: Path(value)
            for name, option in declared(LaunchOptions).items()
            if option.kind in (Path, Path | None) and (value := getattr(found, name)) is not None
        }
        return replace(found, no_password=found.no_password or self._no_password, **paths)

    def explicit(self) -> frozenset[str]:
        """Return the fields of the options that the words to store or a variable set."""
        return explicit(self._parse(self.arguments))

    def changed(self) -> list[str]:
        """List the fields of the options that differ from the stored ones."""
        before, after = self._before, self._after
        return [name for name in before | after if before.get(name) != after.get(name)]

    def describe(self, *, is_stored: bool) -> Iterator[list[str]]:
        """Yield the lines of each message about stored options that are used or change."""
        path = self.stored.path
        yield from ([f"{service.WARNING}{each}"] for each in self.stored.file.warnings)
        kept = [each for name, each in self._before.items() if self._after.get(name) == each]
        if self.uses_stored and kept:
            yield [f"using the options in {path}: {' '.join(map(_shown, kept))}"]
        lines = []
        for name in self.changed():
            old, new = self._before.get(name, []), self._after.get(name, [])
            label = "peer " if name == "peers" else ""
            lines += [f"  removed: {label}{_shown([word])}" for word in old if word not in new]
            lines += [f"  added:   {label}{_shown([word])}" for word in new if word not in old]
        if lines and ARGS in self.stored.file.variables:
            verb = "changing" if is_stored else "only this run differs from"
            yield [f"{verb} the options in {path}:", *lines]

    def _stored_words(self) -> Words:
        try:
            context = self._parse(self.stored.file.arguments)
        except ConfigError as err:
            if self.uses_stored:
                raise
            notify(f"{service.WARNING}{err}; none of these options is used")
            return {}
        words, typed = (
            words_by_field(LaunchOptions(**context.params), LaunchOptions),
            typed_in(context),
        )
        return {name: each for name, each in words.items() if name in typed - _ONCE and each}

    def _parse(self, words: list[str]) -> Any:
        try:
            return self._context.command.make_context("launch", list(words))
        except typer.TyperException as err:
            raise ConfigError(f"{self.stored.path}: {err.format_message()}") from err
        except ConfigError as err:
            raise ConfigError(f"{self.stored.path}: {err}") from err


def given(options: LaunchOptions, typed: frozenset[str] = frozenset()) -> Words:
    """Return the options to store: no password, and default values only if they were ``typed``."""
    usual = words_by_field(LaunchOptions(), LaunchOptions)
    return {
        name: words
        for name, words in storable(options).items()
        if words and (name in typed or words != usual[name])
    }


def storable(options: LaunchOptions) -> Words:
    """Return the words of all options that may be stored; a service needs absolute paths."""
    paths: dict[str, Any] = {
        name: value.absolute() for name, value in vars(options).items() if isinstance(value, Path)
    }
    if options.adopt_db:  # a string, since "" means no file
        paths["adopt_db"] = str(Path(options.adopt_db).absolute())
    found = words_by_field(replace(options, password=None, **paths), LaunchOptions)
    return {name: words for name, words in found.items() if name not in _ONCE}


def command_line(words: Words) -> list[str]:
    """Join options and peers; without "--" if possible, so that people can append options."""
    peers = words.get("peers", [])
    options = [word for name, each in words.items() if name != "peers" for word in each]
    return [*options, *(["--"] if any(each.startswith("-") for each in peers) else []), *peers]


def correct_service(words: list[str], path: Path, environ: MutableMapping[str, str]) -> list[str]:
    """Check the file of a service, and correct what systemd has misread; return the command line.

    Everything else stays as systemd has passed it, so drop-ins keep their effect.

    Raises:
        StartRefusedError: the file has a mistake.
    """
    try:
        file = Stored(path).file
    except StartRefusedError:
        raise
    except ConfigError as err:  # unlike systemd, the service may not read other users' files
        notify(f"{service.WARNING}{err}, so it is not checked; make root its owner")
        return words
    for line in file.warnings:
        notify(f"{service.WARNING}{line}")
    misread = file.misread()
    if words[:1] == ["router"]:
        misread = {name: value for name, value in misread.items() if name not in (ARGS, *SECRETS)}
    passed = split_words(environ.get(ARGS, ""))
    environ.update(misread)
    if ARGS in misread:
        for at in range(len(words) - len(passed), 0, -1):
            if words[at : at + len(passed)] == passed:
                return [*words[:at], *file.arguments, *words[at + len(passed) :]]
    return words


def explicit(context: typer.Context) -> frozenset[str]:
    """Return the fields of the options that the command line or a variable sets."""
    return typed_in(context) | _from(context, "ENVIRONMENT")


def typed_in(context: typer.Context) -> frozenset[str]:
    """Return the fields of the options on the command line."""
    return _from(context, "COMMANDLINE")


def _from(context: typer.Context, origin: str) -> frozenset[str]:
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return frozenset(
        name
        for name, source in sources.items()
        if source is not None and source.name == origin and context.params[name] != ()
    )


def _shown(words: list[str]) -> str:
    return shlex.join("--password=..." if w.startswith("--password=") else w for w in words)


def _replace(path: Path, content: bytes) -> None:
    """Replace a file atomically, with its owner and mode; without content, remove it."""
    if not content:
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(exist_ok=True, mode=0o700 if path == GUEST_FILE else 0o755)
    mode, owner = 0o600, None  # the operator may add a password
    if path.exists():
        old = path.stat()
        mode, owner = stat.S_IMODE(old.st_mode), (old.st_uid, old.st_gid)
    replace_file(path, content, mode, owner=owner, writer=os.getpid())
