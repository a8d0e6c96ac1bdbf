"""Builds hints for mistyped and misplaced arguments. No hint repeats a token or a password.

A token is the secret from ``weft invite`` by which a host joins a network.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches
from itertools import pairwise
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.node_container import in_container

#: An argument that is meant as an address, valid or not, rather than as a container.
ADDRESS: Final = re.compile(r".*:.*|[0-9]+(\.[0-9]+){3}(/.*)?|[0-9]+(\.[0-9]+)+/.*")
#: Matches a token, or a piece of one, in upper or lower case. If a token is cut off too early to
#: match, the remaining text is harmless, because the secret begins only at the 60th character.
_TOKEN: Final = re.compile(
    r"""
    weft1 (?: [a-z2-7]{20} | [h-z2-7][aeimquy4][ab][a-z2-7]{10} ) [a-z0-9]*  # length, flags, key
    # without its prefix: base32 that is longer than a DNS label, and neither a word nor hex
    | (?<![a-z2-7]) (?=[a-z]*[2-7]) (?=[a-f2-7]*[g-z]) [a-z2-7]{64,}
    """,
    re.IGNORECASE | re.VERBOSE,
)
#: The commands that take ``--join``.
_JOINERS: Final = frozenset(("launch", "docker-node"))


def has_token(text: str) -> bool:
    """Return whether a text contains a token, also a damaged or truncated one."""
    return _TOKEN.search(text) is not None


def hide_tokens(text: str) -> str:
    """Return a message without the tokens that it quotes."""
    return _TOKEN.sub("TOKEN", text)


def joining(words: Collection[str] = ()) -> str:
    """Return the hint on how to join, for a user who has typed these words."""
    if "docker-node" in words or in_container():
        return "to join a network, create the node's container with --join TOKEN"
    return "to join a network, run 'weft launch --detach --join TOKEN'"


def refuse_tokens(peers: Iterable[str]) -> None:
    """Raise ConfigError if a token is given as a peer. It would leak to DNS and to the log."""
    if any(map(has_token, peers)):
        raise ConfigError(f"a token is no peer; {joining()}")


def refuse_stray_tokens(words: Sequence[str]) -> None:
    """Raise ConfigError if a command line has a token that the command would take for a name.

    A token is allowed after ``--join`` and in ``weft invite --cancel``. The value of ``--password``
    is allowed too, because a password may look like a token.
    """
    if "invite" in words and "--cancel" in words:
        return
    takers = ("--password", "--join") if _JOINERS.intersection(words) else ("--password",)
    has_joined = False
    for before, word in pairwise(("", *words)):
        if before in takers or word.partition("=")[0] in takers:
            has_joined |= "--join" in (before, word.partition("=")[0])
        # After --join, allow pieces without the prefix: a shell splits a token pasted with spaces.
        elif has_token(word) and not (has_joined and "weft1" not in word.lower()):
            raise ConfigError(f"a token is no peer, name or file; {joining(words)}")


def similar(typo: str, listed: Collection[str], known: Collection[str]) -> list[str]:
    """Return the names that ``typo`` may stand for.

    The names that the help lists (``listed``) are preferred. A hidden name from ``known`` is
    returned only if no listed name is close.
    """
    return (
        get_close_matches(typo, listed, cutoff=0.75)
        or get_close_matches(typo, known, 1, cutoff=0.85)
        or get_close_matches(typo, listed)
    )


def command_line(*words: str) -> str:
    """Return a command line to copy; "" if it may contain a secret or cannot be printed."""
    if any("password" in w.lower() or has_token(w) or not w.isprintable() for w in words):
        return ""
    return shlex.join(words)


def command_first(words: Sequence[str], commands: Collection[str]) -> str:
    """Return the error message for a command typed after its arguments; otherwise ""."""
    for at, word in enumerate(words):
        if word in commands:
            line = command_line("weft", word, *words[:at], *words[at + 1 :]) or f"weft {word} ..."
            return f"the command comes first: {line}" if at else ""
    return ""
