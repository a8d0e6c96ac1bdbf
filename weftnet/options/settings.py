"""Represents a node's settings (options, peers and variables) in a form that can be compared.

A node keeps the settings with which it was launched. ``weft launch --detach`` compares them with
the settings of the new launch, and the node's status compares them with ``weft.env``. A comparison
ignores the order of options, and whether a value follows "=" or a space. A secret is kept only as
a digest.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import hashlib
import os
import shlex
from collections.abc import Mapping, MutableMapping, Sequence
from typing import Final, NamedTuple, Self

import msgspec

from weftnet.options.declaration import POSITIONAL, declared
from weftnet.options.env_file import ARGS, KNOWN
from weftnet.options.node import LaunchOptions
from weftnet.options.variables import SECRETS

#: The variable in which a node's processes get the settings of their launch, as JSON.
LAUNCHED_WITH: Final = "WEFT_LAUNCHED_WITH"
#: The fields of the options that apply to a single launch only, and are never stored.
ONCE: Final = frozenset(
    ("detach", "as_json", "no_stored_options", "no_password", "join", "join_file")
)
PEERS: Final = "peers"

_DECLARED: Final = declared(LaunchOptions)
_BY_NAME: Final = {each.name: each for each in _DECLARED.values()}
_IGNORED: Final = {"-d", *(_DECLARED[field].name for field in (*ONCE, "standby"))}


class Change(NamedTuple):
    """An option, peer or variable that is added or removed between two :class:`Settings`."""

    is_added: bool
    text: str

    def __str__(self) -> str:
        return f"  added:   {self.text}" if self.is_added else f"  removed: {self.text}"


class Settings(msgspec.Struct, frozen=True):
    """The options, peers and variables of a node. ``path`` is the file that stores them, or ""."""

    #: The values, by the name of the option or variable. The peers are under :data:`PEERS`. The
    #: value of a flag is None.
    values: dict[str, list[str | None]]
    path: str = ""

    @classmethod
    def of(cls, arguments: Sequence[str], variables: Mapping[str, str], path: str = "") -> Self:
        """Return the settings of a command line and variables. The command line may be invalid."""
        values = _by_option(arguments)
        values |= {name: [value] for name, value in variables.items() if name != ARGS and value}
        for name in filter(_is_secret, values):
            values[name] = [digest(each or "") for each in values[name]]
        return cls(values, path)

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> Self | None:
        """Return the settings with which this process was launched.

        Returns None if no launch has passed any, as for a node that was started in the foreground.
        """
        text = environ.get(LAUNCHED_WITH)
        return msgspec.json.decode(text, type=cls) if text else None

    @classmethod
    def take(cls, environ: MutableMapping[str, str]) -> Self | None:
        """Return what :meth:`from_environ` returns, and remove the variable from ``environ``.

        Programs that this process starts later then do not inherit the settings.
        """
        found = cls.from_environ(environ)
        environ.pop(LAUNCHED_WITH, None)
        return found

    def to_environ(self) -> dict[str, str]:
        """Return the environment variable from which :meth:`from_environ` reads these settings."""
        return {LAUNCHED_WITH: msgspec.json.encode(self).decode()}

    def differing(self, other: Settings) -> list[str]:
        """List the names whose values differ between these settings and ``other``."""
        ours, theirs = self.values, other.values
        return [name for name in ours | theirs if {*ours.get(name, ())} != {*theirs.get(name, ())}]

    def changes_to(self, other: Settings) -> list[Change]:
        """List the removals and additions that turn these settings into ``other``."""
        found: list[Change] = []
        for name in self.differing(other):
            old, new = self.values.get(name, []), other.values.get(name, [])
            found += (Change(False, _shown(name, each)) for each in old if each not in new)
            found += (Change(True, _shown(name, each)) for each in new if each not in old)
        return found

    def variables(self) -> list[str]:
        """List the variables as ``NAME=VALUE``, without the values of secrets."""
        return [_shown(name, each[0]) for name, each in self.values.items() if is_variable(name)]


def is_variable(name: str) -> bool:
    """Return whether a key of ``Settings.values`` names a variable."""
    return name != PEERS and not name.startswith("-")


def digest(secret: str | bytes) -> str:
    """Return the digest of a secret. Like the secret itself, it must be readable only by root."""
    return hashlib.blake2s(os.fsencode(secret), person=b"settings").hexdigest()


def _by_option(arguments: Sequence[str]) -> dict[str, list[str | None]]:
    found: dict[str, list[str | None]] = {}
    words = iter(arguments)
    for word in words:
        name, equals, given = word.partition("=")
        if word == POSITIONAL or not word.startswith("-"):
            found.setdefault(PEERS, []).extend(words if word == POSITIONAL else [word])
            continue
        option = _BY_NAME.get(name)
        is_flag = option is None or option.kind is bool
        value = given if equals else None if is_flag else next(words, "")
        is_repeatable = option is not None and option.kind == list[str] | None
        if name not in _IGNORED:
            found[name] = [*(found.get(name, ()) if is_repeatable else ()), value]
    return found


def _is_secret(name: str) -> bool:
    """Return whether the value of ``name`` may be a secret. Any unknown name may hold one."""
    return name in ("--password", *SECRETS) or name not in (PEERS, *_BY_NAME, *KNOWN)


def _shown(name: str, value: str | None) -> str:
    if _is_secret(name):
        return f"{name}=..."
    if name == PEERS:
        return f"peer {shlex.quote(value or '')}"
    return name if value is None else shlex.quote(f"{name}={value}")
