"""Parses and edits ``weft.env``, the file with a node's options and variables. Sans-IO.

The syntax is that of systemd's ``EnvironmentFile=``, through which release 0.6.0 reads the file.
The parser also understands ``export``, a byte order mark, a trailing comment, and a backslash
before CR LF. What it writes uses none of these, so that a rollback can read it.

A mistake that would silently lose an option or the password is an error. Any other line without
effect causes a warning. A missing password needs no check here, since the node refuses to start
without one (:mod:`weftnet.control.password`). No message quotes a value, which may be a password.

Ref: systemd.exec(5), EnvironmentFile=; systemd.service(5), "Command lines".
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from weftnet.base.errors import StartRefusedError
from weftnet.options.variables import DECLARED, OPTIONS, SECRETS

ARGS: Final = "WEFT_ARGS"
#: Variables that configure a node and have no corresponding option.
WITHOUT_OPTION: Final = ("IPTABLES_BACKEND", "WEFT_CIPHERS", "WEFT_SYSCTL_ROOT")
#: All variables that a node on a host reads.
KNOWN: Final = (
    *(each.variable for each in DECLARED if not each.pod),
    *(ARGS, *SECRETS, *WITHOUT_OPTION, "WEFT_TIMER_SCALE"),
    *("CONTAINER_HOST", "DOCKER_HOST", "CONTAINER_RUNTIME_ENDPOINT"),
)

_QUOTED: Final = r""" '[^']*' | "(?:\\.|[^"\\])*" """
#: One statement: an assignment, or any other line. Only the quoted parts at the start of a value
#: lose their quotes, so ``A="x"y"z"`` has the value ``xy"z"``. The later quotes stay in the value,
#: and only keep a "#" from starting a comment.
_STATEMENT: Final = re.compile(
    rf"""
    (?P<lead> [ \t\ufeff]*+ (?:export[ \t]+)? )
    (?: (?P<name> [^\#;=\r\n][^=\r\n]* ) =
        (?P<quoted> (?:[ \t]*(?:{_QUOTED}))* )
        (?: [ \t]* (?P<unclosed> ["'].* )
          | (?P<bare> (?> '[^'\\\r\n]*' | "[^"\\\r\n]*" | \\\r\n | \\.? | [^\\\r\n] )*? )
            (?P<comment> [ \t]+\#[^\r\n]* )? )
      | (?P<other> [^\r\n]* ) )
    (?P<end> \r\n|\r|\n|\Z )
    """,
    re.VERBOSE | re.DOTALL,
)
#: A word or a "#" after a closing quote, which would become part of the last quoted word.
_JOINED: Final = re.compile(rf"(?sx) [ \t]* (?:{_QUOTED}) (?: \# | (?<!\s.)[ \t]+[^\s\\] )")
_WORD_PART: Final = re.compile(
    r"""(["'])((?:\\.?|(?!\1)[^\\])*)\1?|((?:\\.?|[^ \t\r\n"'\\])+)""", re.DOTALL
)
_OURS: Final = re.compile(r"(?i)(?:WEFT|WEAVE)_\w+|WEFT.ARGS|WEAVE.PASSWORD")
_OPTION: Final = re.compile(r"(?<![\w-])--[a-z]")
_EXPANSION: Final = re.compile(r""" *"?(\$\(.*\)|\$\{.*\}|\$[A-Z_]+|`.*`)"? *""")
#: A word that would count as a peer, because it has a typographic dash, quote or space.
_TYPOGRAPHIC: Final = re.compile("[\u2010-\u2015\u2212\u2018-\u201f\xab\xbb\xa0\u200b]|.*\xa0-")


class EnvFile:
    """A parsed environment file. ``path`` is only used to name the file in messages.

    Raises:
        StartRefusedError: the file has a mistake that would make the node lose a setting.
    """

    def __init__(self, content: bytes, path: str) -> None:
        if b"\0" in content:
            raise StartRefusedError(f"{path}: it has a NUL byte; save it as UTF-8 text")
        self._path = path
        self._text = content.decode(errors="surrogateescape")  # comments may have any encoding
        #: All variables of the file, including WEFT_ARGS.
        self.variables: dict[str, str] = {}
        self.warnings: list[str] = []
        #: The last assignment to each variable.
        self._sources: dict[str, re.Match[str]] = {}
        in_comment = False
        for found in _STATEMENT.finditer(self._text):
            # A comment that ends with a backslash continues, unless one of our variables follows.
            in_comment = in_comment and _name(found) not in KNOWN and not found["unclosed"]
            if in_comment or (not _name(found) and found["other"].strip()[:1] in ("", "#", ";")):
                in_comment = found[0].endswith("\\\n")
            else:
                self._read(found)
        #: The words of WEFT_ARGS.
        self.arguments = split_words(self.variables.get(ARGS, ""))
        for name, found in self._sources.items():
            if name in KNOWN and (problem := _problem(found, self.variables[name])):
                raise self._error(found, f"{name} {problem}")

    def has_password(self) -> bool:
        """Return whether an option or a variable of the file gives the node a password."""
        has_option = any(word.startswith("--password") for word in self.arguments)
        return has_option or bool(self.variables.get(SECRETS[0]))

    def with_arguments(self, arguments: Sequence[str] | None) -> bytes:
        """Return the file's content with WEFT_ARGS set to ``arguments``, or removed if None.

        All other lines stay as they are.
        """
        line = ""
        if arguments is not None:
            words = " ".join(re.sub(r"([\s\"'\\])", r"\\\1", word) or '""' for word in arguments)
            line = '{}="{}"\n'.format(ARGS, re.sub(r'(["\\$`])', r"\\\1", words))
        text = ""
        for each in _STATEMENT.finditer(self._text):
            if _name(each) != ARGS:
                text += each[0]
                continue
            if each["comment"]:  # move the comment to its own line
                text += each["comment"].strip(" \t\\") + "\n"
            if each.span() == self._sources[ARGS].span():
                text, line = text + line, ""
        if line and text:
            text += "" if text.endswith("\n") else "\n"
            text += "\n" if text.endswith(("\\\n", "\\\r\n")) else ""
        return (text + line).encode(errors="surrogateescape")

    def _read(self, found: re.Match[str]) -> None:
        """Process a statement that is neither blank nor a comment."""
        name = _name(found)
        value = self._value(found) if name else ""
        is_extended = found["lead"].strip() or found["comment"] or "\\\r\n" in found[0]
        if not (name.isascii() and name.isidentifier()):
            self._skip(found)
        elif name not in KNOWN and is_extended:
            # Under 0.6.0 a line such as `export PATH=$PATH:/opt` had no effect, and so did no harm.
            self._warn(found, "this line has no effect; write NAME=VALUE, and nothing else")
        else:
            if name in KNOWN and self.variables.get(name, value) != value:
                self._warn(found, f"{name} is set again, and only this value counts; keep one line")
            elif name in OPTIONS:
                self._warn(found, f"only a pod reads {name}; add {OPTIONS[name]} to {ARGS}")
            elif name not in KNOWN and (re.match("(?i)WEFT|WEAVE", name) or _OPTION.search(value)):
                self._warn(found, f"the node does not read {name}; options belong in {ARGS}")
            self.variables[name], self._sources[name] = value, found

    def _skip(self, found: re.Match[str]) -> None:
        """Warn about a line that is no assignment, or raise an error if the line has a setting."""
        text = found["name"] or found["other"]
        if "export" in found["lead"] and found["other"] and set(text.split()) <= set(KNOWN):
            return
        # A stored file may have kept the later lines of a multi-line WEFT_ARGS, with the new value
        # at its end. Options before that value are leftovers, and not an error.
        is_left_over = f'\n{ARGS}="' in self._text[found.end() - 1 :]
        if _OURS.search(text) or (_OPTION.search(text) and not is_left_over):
            raise self._error(found, f"this is not NAME=VALUE in ASCII; options belong in {ARGS}")
        self._warn(found, "this line has no effect; write NAME=VALUE, or begin it with #")

    def _value(self, found: re.Match[str]) -> str:
        if re.search("[\ud800-\udfff]", found[0]):
            raise self._error(found, "this is not UTF-8 text; save the file as UTF-8")
        name, bare, comment = _name(found), found["bare"] or "", found["comment"]
        quoted = re.findall(_QUOTED, found["quoted"], re.VERBOSE | re.DOTALL)
        if rest := found["unclosed"]:
            # On the last line of the file, the open quote swallows no other line.
            if name != ARGS or len(rest.strip().splitlines()) > 1 or rest.endswith("\\"):
                raise self._error(found, "a quote is not closed; add the closing one")
            quoted.append(rest + rest[0])
        if comment and name in SECRETS:
            problem = "# is part of the password; put the password into quotes, without a comment"
            if quoted or not re.match(r"\s+#\S", comment):
                raise self._error(found, problem)
            self._warn(found, problem)
            bare += comment
        if name == ARGS and _JOINED.match(found["quoted"] + bare):
            raise self._error(found, "text follows the closing quote; move the quote to the end")
        value = "".join(map(_unquote, quoted))
        value += re.sub(r"\\(?:\r\n|\r|\n|(.?))|^[ \t]+|[ \t]+\Z", r"\1", bare)
        if inner := re.search(rf"({'|'.join(KNOWN)})[ \t]*=", value):
            raise self._error(found, f"{inner[1]} is inside the value of another variable")
        return value

    def _warn(self, found: re.Match[str], problem: str) -> None:
        self.warnings.append(str(self._error(found, problem)))

    def _error(self, found: re.Match[str], problem: str) -> StartRefusedError:
        line = len(re.split(r"\r\n|\r|\n", self._text[: found.start()]))
        return StartRefusedError(f"{self._path}, line {line}: {problem}")


def split_words(value: str) -> list[str]:
    """Split a value into words, as systemd does for ``$NAME`` in a command line.

    A backslash escapes the next character, even inside single quotes.
    """
    words: list[str] = []
    end = -1
    for part in _WORD_PART.finditer(value):
        if part.start() != end:
            words.append("")
        words[-1] += re.sub(r"(?s)\\(.?)", r"\1", part[2] or part[3] or "")
        end = part.end()
    return words


def _name(found: re.Match[str]) -> str:
    return (found["name"] or "").rstrip(" \t")


def _problem(found: re.Match[str], value: str) -> str:
    """Return why a value does not mean what it seems to, or "". Any stray word counts as a peer."""
    words = split_words(value) if _name(found) == ARGS else []
    if _EXPANSION.fullmatch(found["quoted"] + (found["bare"] or "")) or any(
        word.startswith(("$", "`")) and not before.startswith("--")
        for before, word in pairwise(["", *words])
    ):
        return "has a variable or command, which is not expanded; write the value itself"
    if any(map(_TYPOGRAPHIC.match, words)):
        return "has a typographic quote, dash or space; type it again in ASCII"
    if "#" in words or (words and re.search(r"\n\s*#|\s#-", value)):
        return "has a comment inside its quotes; move the comment out"
    if "--" in words and any(peer.startswith("-") for peer in words[words.index("--") + 1 :]):
        return 'has an option after " -- ", where it counts as a peer; remove the " -- "'
    return ""


def _unquote(quoted: str) -> str:
    inner = quoted[1:-1]
    return inner if quoted[0] == "'" else re.sub(r'\\(?:\r?\n|(["\\$`]))', r"\1", inner)
