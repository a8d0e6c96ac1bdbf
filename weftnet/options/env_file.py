"""Parses and edits ``weft.env``, the file with a node's options and variables. Sans-IO.

The syntax is that of systemd's ``EnvironmentFile=``. If systemd reads a line in the way that the
user meant it, this parser reads it in the same way. The parser also understands what people often
write and systemd misreads: ``export``, a byte order mark, a trailing comment, and a backslash
before CR LF.

A mistake that would make the node lose its options or its password is an error. Any other line
without effect causes a warning. No message quotes a value, because the value may be a password.

Ref: systemd.exec(5), EnvironmentFile=; systemd.service(5), "Command lines".
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Final, NamedTuple

from weftnet.base.errors import StartRefusedError
from weftnet.options.variables import DECLARED, OPTIONS, SECRETS

ARGS: Final = "WEFT_ARGS"
_PASSWORD: Final = SECRETS[0]
#: Variables that configure a node and have no corresponding option.
WITHOUT_OPTION: Final = ("IPTABLES_BACKEND", "WEFT_CIPHERS", "WEFT_SYSCTL_ROOT")
#: All variables that a node on a host reads.
KNOWN: Final = (
    *(each.variable for each in DECLARED if not each.pod),
    *(ARGS, *SECRETS, *WITHOUT_OPTION, "WEFT_TIMER_SCALE"),
    *("CONTAINER_HOST", "DOCKER_HOST", "CONTAINER_RUNTIME_ENDPOINT"),
)
#: For two of our variables, a pattern of the wrong names that people guess, in upper case.
_GUESSES: Final = {
    ARGS: r"((WEFT|WEFTNET|WEAVE|EXTRA|DAEMON)_?)?(ARG|ARGUMENT|OPT|OPTION|FLAG)S?",
    _PASSWORD: r"((WEFT|WEFTNET|WEAVE)_?)?PASS(WORD|WD)?(_FILE)?",
}

_MARK: Final = "\ufeff"
_QUOTED: Final = r""" '[^']*' | "(?:\\.|[^"\\])*" """
#: One statement: an assignment, or any other line. Only the quoted parts at the start of a value
#: lose their quotes, so ``A="x"y"z"`` has the value ``xy"z"``. The later quotes stay in the value,
#: and only keep a "#" from starting a comment.
_STATEMENT: Final = re.compile(
    rf"""
    (?P<lead> [ \t{_MARK}]*+ (?:export[ \t]+)? )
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
#: A word after a closing quote. systemd drops the space between them, and so joins two words.
_JOINED: Final = re.compile(rf"[ \t]*(?:{_QUOTED})(?<!\s.)[ \t]+[^\s\\]", re.VERBOSE | re.DOTALL)
_WORD_PART: Final = re.compile(
    r"""(["'])((?:\\.?|(?!\1)[^\\])*)\1?|((?:\\.?|[^ \t\r\n"'\\])+)""", re.DOTALL
)
_OURS: Final = re.compile(r"(?i)(?:WEFT|WEAVE)_\w+|WEFT.ARGS|WEAVE.PASSWORD")
_EXPANSION: Final = re.compile(r""" *"?(\$\(.*\)|\$\{.*\}|\$[A-Z_]+|`.*`)"? *""")
#: Quotes, dashes and spaces that word processors and web pages put in place of ASCII.
_TYPOGRAPHIC: Final = re.compile("[\u2010-\u2015\u2212\u2018-\u201f\xab\xbb\xa0\u200b]")
_TYPOGRAPHIC_QUOTES: Final = re.compile("[\u2018-\u201f\xab].*[\u2018-\u201f\xbb\"']")


class _Assignment(NamedTuple):
    line: int
    value: str
    source: re.Match[str]


class EnvFile:
    """A parsed environment file. ``path`` is only used to name the file in messages.

    Raises:
        StartRefusedError: the file has a mistake that would make the node lose a setting.
    """

    def __init__(self, content: bytes, path: str) -> None:
        self._path = path
        if b"\0" in content:
            raise StartRefusedError(f"{path}: it has a NUL byte; save it as UTF-8 text")
        # Comments may have any encoding. A byte order mark stays, since systemd stumbles over it.
        self._text = content.decode(errors="surrogateescape")
        self._statements = list(_STATEMENT.finditer(self._text))
        self._assigned: dict[str, _Assignment] = {}
        self._unread: list[tuple[str, _Assignment]] = []
        self.warnings: list[str] = []
        line, previous = 1, ""
        for each in self._statements:
            previous = self._read(line, each, previous)
            line += len(re.findall(r"\r\n|\r|\n", each[0]))
        #: All variables of the file, including WEFT_ARGS.
        self.variables = {name: each.value for name, each in self._assigned.items()}
        #: The words of WEFT_ARGS.
        self.arguments = split_words(self.variables.get(ARGS, ""))
        for name, assignment in (*self._assigned.items(), *self._unread):
            if name in KNOWN:
                self._check_value(name, assignment)
            else:
                self._check_name(name, assignment)

    def misread(self) -> dict[str, str]:
        """Return the node's variables that systemd may have dropped, or read differently."""
        # After a byte order mark, systemd mistakes even a comment for the start of an assignment.
        # So if the file has such a mark, treat all of the node's variables as possibly misread.
        return {
            name: each.value
            for name, each in self._assigned.items()
            if name in KNOWN and (_MARK in self._text or _is_extended(each.source))
        }

    def with_arguments(self, arguments: Sequence[str] | None) -> bytes:
        """Return the file's content with WEFT_ARGS set to ``arguments``, or removed if None.

        All other lines stay as they are.
        """
        line = ""
        if arguments is not None:
            words = " ".join(re.sub(r"([\s\"'\\])", r"\\\1", word) or '""' for word in arguments)
            line = '{}="{}"\n'.format(ARGS, re.sub(r'(["\\$`])', r"\\\1", words))
        text = ""
        for each in self._statements:
            if _name(each) != ARGS:
                text += each[0]
                continue
            if each["comment"]:  # move the comment to its own line, which systemd reads correctly
                text += each["comment"].strip(" \t\\") + "\n"
            if each is self._assigned[ARGS].source:
                text, line = text + line, ""
        if line and text:
            text += "" if text.endswith("\n") else "\n"
            text += "\n" if text.endswith(("\\\n", "\\\r\n")) else ""
        return (text + line).encode(errors="surrogateescape")

    def _read(self, line: int, found: re.Match[str], previous: str) -> str:
        """Process one statement. Return its text if it is a comment or blank, and "" otherwise.

        ``previous`` is what this method returned for the preceding statement.
        """
        name = _name(found)
        if previous.endswith("\\\n"):
            # systemd 254 and later read this line as an assignment, and earlier ones as a comment.
            if name in KNOWN:
                raise self._error(line - 1, "the comment ends with a backslash; remove that")
            if not found["unclosed"]:
                return found[0]
        if not name and found["other"].strip()[:1] in ("", "#", ";"):
            return found[0]
        value = self._value(line, found) if name else ""
        if not (name.isascii() and name.isidentifier()):
            self._check_ignored(line, found)
        elif name not in KNOWN and _is_extended(found):
            self._unread.append((name, _Assignment(line, value, found)))
            self._warn(line, "systemd does not read this line as a shell does; write NAME=VALUE")
        else:
            if name in KNOWN and (first := self._assigned.get(name)) and first.value != value:
                problem = f"{name} is set again, so line {first.line} has no effect; keep one line"
                if _has_password(name, first.value) and not _has_password(name, value):
                    raise self._error(line, problem)
                self._warn(line, problem)
            self._assigned[name] = _Assignment(line, value, found)
        return ""

    def _value(self, line: int, found: re.Match[str]) -> str:
        if re.search("[\ud800-\udfff]", found[0]):  # systemd would skip the whole file
            raise self._error(line, "this is not UTF-8 text; save the file as UTF-8")
        name, bare, comment = _name(found), found["bare"] or "", found["comment"]
        quoted = re.findall(_QUOTED, found["quoted"], re.VERBOSE | re.DOTALL)
        if rest := found["unclosed"]:
            problem = "a quote is not closed; add the closing one"
            if name != ARGS or len(rest.strip().splitlines()) > 1 or rest.endswith("\\"):
                raise self._error(line, problem)
            # On the last line of the file, the open quote swallows no other line.
            self._warn(line, problem)
            quoted.append(rest + rest[0])
        if (comment or "").endswith("\\"):
            raise self._error(line, "the comment ends with a backslash; remove that")
        if comment and name in SECRETS:
            remedy = "put the password into quotes, and a comment on a line of its own"
            if quoted or not re.match(r"\s+#\S", comment):
                raise self._error(line, f"systemd takes # for part of the password; {remedy}")
            self._warn(line, f"# and what follows it are part of the password; {remedy}")
            bare += comment
        elif quoted and bare.startswith("#") and name not in SECRETS:
            raise self._error(line, "# follows a quote; put a space before a comment")
        elif name == ARGS and quoted and _JOINED.match(found["quoted"] + bare):
            raise self._error(line, "words follow the closing quote; move the quote to the end")
        value = "".join(map(_unquote, quoted))
        value += re.sub(r"\\(?:\r\n|\r|\n|(.?))|^[ \t]+|[ \t]+\Z", r"\1", bare)
        if inner := re.search(rf"({'|'.join(KNOWN)})[ \t]*=", value):
            raise self._error(
                line,
                f"{inner[1]} is inside the value of another variable; close all quotes, and begin "
                "a line with each variable",
            )
        return value

    def _check_ignored(self, line: int, found: re.Match[str]) -> None:
        """Warn about a line that systemd skips, or raise an error if the line has a setting."""
        text = (found["name"] or found["other"]).strip()
        if "export" in found["lead"] and found["other"] and set(text.split()) <= set(KNOWN):
            return
        if _OURS.search(text):
            raise self._error(line, "this is not of the form NAME=VALUE in ASCII; type it again")
        # A stored file may have kept the later lines of a multi-line WEFT_ARGS, with the new value
        # at its end. Options before that value are leftovers, and not an error.
        is_left_over = f'\n{ARGS}="' in self._text[found.end() - 1 :]
        if re.search(r"(?<![\w-])--[a-z]", text) and not is_left_over:
            raise self._error(line, f'these options are outside of {ARGS}="..."; move them there')
        self._warn(line, "this line has no effect; write NAME=VALUE, or begin it with #")

    def _check_value(self, name: str, assignment: _Assignment) -> None:
        line, value, found = assignment
        words = self.arguments if name == ARGS else []
        peers = words[words.index("--") + 1 :] if "--" in words else []
        if found["lead"].strip() and (name in SECRETS or re.search("--password[ =]", value)):
            remedy = "remove export or the byte order mark, and rotate the password"
            self._warn(line, f"systemd copies this line into the journal; {remedy}")
        is_literal = found["quoted"].lstrip().startswith("'")
        if _EXPANSION.fullmatch(found["quoted"] + (found["bare"] or "")) or any(
            word.startswith(("$", "`")) and not before.startswith("--")
            for before, word in zip(["", *words], words, strict=False)
        ):
            problem = "has a variable or command, which is not expanded; write the value itself"
        elif (_TYPOGRAPHIC_QUOTES.fullmatch(value) and not is_literal) or any(
            _TYPOGRAPHIC.match(word) or "\xa0-" in word for word in words
        ):
            problem = "has a typographic quote, dash or space; type it again in ASCII"
        elif "#" in words or (words and re.search(r"\n\s*#|\s#-", value)):
            problem = "has a comment inside its quotes; move the comment out"
        elif any(peer.startswith("-") for peer in peers):
            problem = 'has an option after " -- ", where it counts as a peer; remove the " -- "'
        else:
            return
        raise self._error(line, f"{name} {problem}")

    def _check_name(self, name: str, assignment: _Assignment) -> None:
        """Check a variable that the node does not read; it may be meant for another program."""
        line, upper = assignment.line, name.upper()
        guessed = [known for known, guess in _GUESSES.items() if re.fullmatch(guess, upper)]
        if name in OPTIONS:
            self._warn(line, f"only a pod reads {name}; add {OPTIONS[name]} to {ARGS}")
        elif meant := guessed or get_close_matches(upper, KNOWN, 1, cutoff=0.8):
            problem = f"the node does not read {name}; did you mean {meant[0]}?"
            if upper.endswith("_FILE"):
                problem = f"the node does not read {name}; add --password-file to {ARGS}"
            if assignment.value and meant[0] in _GUESSES and not self._has(meant[0]):
                raise self._error(line, problem)
            self._warn(line, problem)
        elif _OURS.match(name):
            self._warn(line, f"the node does not read {name}")

    def _has(self, name: str) -> bool:
        """Return whether the file has the setting for which the variable ``name`` stands.

        For WEFT_ARGS, any option counts. For WEAVE_PASSWORD, a password option counts too.
        """
        return self.has_password() if name == _PASSWORD else bool(self.arguments)

    def has_password(self) -> bool:
        """Return whether an option or a variable of the file gives the node a password."""
        return any(_has_password(*each) for each in self.variables.items())

    def _warn(self, line: int, problem: str) -> None:
        self.warnings.append(f"{self._path}, line {line}: {problem}")

    def _error(self, line: int, problem: str) -> StartRefusedError:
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


def _is_extended(found: re.Match[str]) -> bool:
    """Return whether an assignment uses syntax that systemd lacks."""
    return bool(found["lead"].strip() or found["comment"] or "\\\r\n" in found[0])


def _unquote(quoted: str) -> str:
    inner = quoted[1:-1]
    return inner if quoted[0] == "'" else re.sub(r'\\(?:\r?\n|(["\\$`]))', r"\1", inner)


def _has_password(name: str, value: str) -> bool:
    if name == ARGS:
        return any(word.startswith("--password") for word in split_words(value))
    return name == _PASSWORD and bool(value)
