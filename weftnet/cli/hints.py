"""Corrected command lines, for errors about misplaced arguments."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from weftnet.base.errors import ConfigError

#: An argument that is meant as an address, valid or not, rather than as a container.
ADDRESS: Final = re.compile(r".*:.*|[0-9]+(\.[0-9]+){3}(/.*)?|[0-9]+(\.[0-9]+)+/.*")
_TOKEN: Final = re.compile("weft1[a-z2-7]{20}", re.IGNORECASE)
_SECRET: Final = re.compile(f"password|{_TOKEN.pattern}", re.IGNORECASE)
JOINING: Final = "to join a network, run 'weft launch --detach --join TOKEN'"


def refuse_tokens(peers: Iterable[str]) -> None:
    """Raise ConfigError if a token is given as a peer, which would take it to resolver and log."""
    if any(map(_TOKEN.search, peers)):
        raise ConfigError(f"a token is no peer; {JOINING}")


def command_line(*words: str) -> str:
    """Return a command line to copy; "" if it may contain a secret or cannot be printed."""
    if any(_SECRET.search(word) or not word.isprintable() for word in words):
        return ""
    return shlex.join(words)


def command_first(words: Sequence[str], commands: Collection[str]) -> str:
    """Return the error for a command that follows its arguments; "" if there is no such command."""
    for at, word in enumerate(words):
        if word in commands:
            line = command_line("weft", word, *words[:at], *words[at + 1 :]) or f"weft {word} ..."
            return f"the command comes first: {line}" if at else ""
    return ""
