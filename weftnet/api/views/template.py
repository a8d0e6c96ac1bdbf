"""An interpreter for the subset of Go's text/template that ``/report?format=`` supports. Sans-IO.

    {{.Router.Name}}   {{.}}   {{"text"}}   {{len .Router.Peers}}   {{json .Router.Targets}}
    {{range .Router.Peers}}…{{else}}…{{end}}   {{if .Ready}}…{{else}}…{{end}}   {{- trims -}}

The data consist of JSON's types: dict, list, str, number, bool and None. A msgspec struct is
treated as the dict of its JSON form. Naming a field that a dict lacks is an error. In an
:class:`OpenMap`, which models a Go map, a missing field is None instead. Any field of None is None
too. A struct's field that is ``UNSET`` is ``printable.ABSENT``, whose fields cannot be named.

None, false, 0 and empty values are false; None has length 0. Values print as Go prints them: a list
as ``[a b]``, a dict as the struct ``{value …}``, and an OpenMap as ``map[key:value …]``. None
prints as ``<no value>``, or inside another value as ``<nil>``. Unprintable characters in values are
escaped, because other peers may have chosen them. The template's literal text is not escaped.

Templates come from clients, so the number of steps, the nesting depth and the output length are
bounded. Parsing raises only :class:`TemplateError`, and rendering only :class:`RenderError`.

Ref: docs/reference/http-api.md#rules, the test vectors in tests/vectors; Go text/template for the
wording of errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from weftnet.api.views.printable import ABSENT, Absent, json_text, printable
from weftnet.contract.report import Rows

DEPTH_MAX: Final = 50
STEPS_MAX: Final = 1_000_000
OUTPUT_LEN_MAX: Final = 32 * 1024 * 1024

_TOKEN: Final = re.compile(
    r"""(?P<space>\s+)
      | (?P<path>(?:\.[^\W\d]\w*)+)
      | (?P<dot>\.)
      | (?P<quoted>"(?:[^"\\\n]|\\[^\n])*")
      | (?P<raw>`[^`]*`)
      | (?P<word>[^\W\d]\w*)
      | (?P<end>-?\}\})""",
    re.VERBOSE,
)
_OPEN: Final = re.compile(r"\{\{(?:-(?=\s))?")
_ESCAPE: Final = re.compile(r"\\(x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4}|.)")
_ESCAPED: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}
_BLANKS: Final = " \t\r\n"
#: Characters that Go allows directly after a name.
_AFTER_NAMES: Final = ",|:()"


class TemplateError(ValueError):
    """A syntax error in a template. The message has the same wording as in Go."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(f"template: format:{line}: {message}")


class RenderError(ValueError):
    """The error of a template that does not fit the data, or would print too much."""


class OpenMap(dict[str, Any]):
    """A dict in which a template gets None for a missing key, as in a Go map."""


class Titled(dict[str, Any]):
    """A dict that prints as ``title``."""

    def __init__(self, title: str, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self.title = title


def fields_of(value: Any) -> Any:
    """Return a struct as a dict with the keys of its JSON, and any other value as it is."""
    if not isinstance(value, msgspec.Struct):
        return value
    fields = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
    return {key: field for key, field in fields if field is not msgspec.UNSET}


class _Value(msgspec.Struct, frozen=True):
    """An expression in an action: a ``literal``, or the field that ``path`` selects from dot.

    ``function`` is "len" or "json" if one is applied to the value. ``error`` is the message
    for an expression that parses but cannot be evaluated.
    """

    path: tuple[str, ...] = ()
    literal: str | None = None
    function: str | None = None
    error: str = ""


class _Block(msgspec.Struct, frozen=True):
    """A ``range`` or ``if`` over a value."""

    kind: str
    value: _Value
    body: list[_Node]
    otherwise: list[_Node]


_Node = str | _Value | _Block


class Template:
    """A parsed template, which can be rendered any number of times."""

    def __init__(self, text: str) -> None:
        """Parse ``text``. Raises TemplateError."""
        self._nodes = _Parser(text).nodes()[0]

    def render(self, data: Any) -> str:
        """Return the template's output for ``data``. Raises RenderError."""
        return _Renderer().text(self._nodes, data)


class _Parser:
    """A single-pass parser, which alternates between literal text and actions."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._rest = self._pieces()

    def _error(self, message: str) -> TemplateError:
        return TemplateError(1 + self._text.count("\n", 0, self._at), message)

    def nodes(self, depth: int = 0) -> tuple[list[_Node], str]:
        """Return the nodes up to the next ``{{else}}``, ``{{end}}`` or ``EOF``, and which it is."""
        nodes: list[_Node] = []
        for piece in self._rest:
            match piece:
                case str():
                    nodes.append(piece)
                case ["else" | "end" as word]:
                    if not depth:
                        raise self._error(f"unexpected {{{{{word}}}}}")
                    return nodes, word
                case ["range" | "if" as kind, *operands]:
                    nodes.append(self._block(kind, operands, depth + 1))
                case _:
                    nodes.append(self._value(piece))
        if depth:
            raise self._error("unexpected EOF")
        return nodes, "EOF"

    def _block(self, kind: str, operands: list[str], depth: int) -> _Block:
        if depth > DEPTH_MAX:
            raise self._error(f"more than {DEPTH_MAX} blocks inside each other")
        value, (body, last) = self._value(operands, of=kind), self.nodes(depth)
        otherwise, last = self.nodes(depth) if last == "else" else ([], last)
        if last == "else":
            raise self._error("expected end; found {{else}}")
        return _Block(kind, value, body, otherwise)

    def _pieces(self) -> Iterator[str | list[str]]:
        """Yield literal texts, trimmed next to ``{{-`` and ``-}}``, and actions as token lists."""
        trim = False
        while True:
            opening = _OPEN.search(self._text, self._at)
            literal = self._text[self._at : opening.start() if opening else None]
            if trim:
                literal = literal.lstrip(_BLANKS)
            if opening is None:
                self._at = len(self._text)
                yield literal
                return
            yield literal.rstrip(_BLANKS) if opening[0].endswith("-") else literal
            self._at = opening.end()
            tokens = list(self._tokens())
            trim = tokens.pop().startswith("-")
            if not tokens:
                raise self._error("missing value for command")
            yield tokens

    def _tokens(self) -> Iterator[str]:
        before: str | None = "space"
        while True:
            found = _TOKEN.match(self._text, self._at)
            if found is None:
                raise self._error(self._complaint(after_name=before in ("path", "word")))
            kind = found.lastgroup
            if kind in ("quoted", "raw") and before in ("path", "word"):
                raise self._error(self._complaint(after_name=True))
            self._at = found.end()
            if kind not in ("space", "end") and before not in ("space", "word"):
                said = "<.>" if kind == "dot" else f'"{printable(found[0])}"'
                raise self._error(f"unexpected {said} in operand")
            if kind != "space":
                yield found[0]
            if kind == "end":
                return
            before = kind

    def _complaint(self, *, after_name: bool) -> str:
        if self._at == len(self._text):
            return "unclosed action"
        char = self._text[self._at]
        if after_name and char not in _AFTER_NAMES:
            shown = f" '{char}'" if char.isprintable() else ""
            return f"bad character U+{ord(char):04X}{shown}"
        if char in '"`':
            return f"unterminated {'raw ' if char == '`' else ''}quoted string"
        return f"unexpected '{printable(char)}' in action"

    def _value(self, tokens: list[str], of: str = "command") -> _Value:
        if not tokens:
            raise self._error(f"missing value for {of}")
        function = tokens[0] if tokens[0] in ("len", "json") else None
        if function is None and tokens[0][0] not in '."`':
            raise self._error(f'function "{tokens[0]}" not defined')
        operands = tokens[1:] if function else tokens
        for word in operands:
            if word[0] not in '."`':
                raise self._error(f'function "{word}" not defined')
        if len(operands) != 1:  # Like Go, report this error only when the template is executed.
            wrong = (
                "wrong number of args for" if function else "can't give argument to non-function"
            )
            return _Value(error=f"{wrong} {function or operands[0]}")
        (operand,) = operands
        match operand[0]:
            case '"':
                return _Value(literal=self._unquoted(operand[1:-1]), function=function)
            case "`":
                return _Value(literal=operand[1:-1], function=function)
            case _:
                path = tuple(operand[1:].split(".")) if len(operand) > 1 else ()
                return _Value(path, function=function)

    def _unquoted(self, text: str) -> str:
        def character(found: re.Match[str]) -> str:
            code = found[1]
            if len(code) > 1:
                return chr(int(code[1:], 16))
            if code not in _ESCAPED:
                raise self._error(f"unknown escape \\{printable(code)} in a string")
            return _ESCAPED[code]

        # An escape may produce a lone surrogate, which UTF-8 cannot encode; replace it.
        return _ESCAPE.sub(character, text).encode("utf-8", "replace").decode()


class _Renderer:
    """The state of one rendering, with the remaining budgets for steps and output."""

    def __init__(self) -> None:
        self._parts: list[str] = []
        self._steps_left = STEPS_MAX
        self._output_left = OUTPUT_LEN_MAX

    def text(self, nodes: list[_Node], data: Any) -> str:
        self._run(nodes, data)
        return "".join(self._parts)

    def _run(self, nodes: list[_Node], dot: Any) -> None:
        for node in nodes:
            self._steps_left -= 1
            if self._steps_left < 0:
                raise RenderError("the template takes too many steps")
            if isinstance(node, str):
                self._print(node)
            elif isinstance(node, _Value):
                self._print(_shown(_evaluate(node, dot), literal=_is_literal(node)))
            else:
                self._block(node, dot)

    def _print(self, text: str) -> None:
        self._output_left -= len(text)
        if self._output_left < 0:
            raise RenderError("the template prints too much")
        self._parts.append(text)

    def _block(self, block: _Block, dot: Any) -> None:
        value = _evaluate(block.value, dot)
        if block.kind == "if":
            self._run(block.body if value else block.otherwise, dot)
            return
        if isinstance(value, dict):
            value = [value[key] for key in sorted(value)]
        elif value is not None and not isinstance(value, list | tuple | Rows):
            raise RenderError(f"range can't iterate over {printable(_shown(value))}")
        if not value:
            self._run(block.otherwise, dot)
            return
        for item in value:
            self._run(block.body, item)
            self._steps_left -= 1  # Count the iteration even if the body is empty.


def _is_literal(value: _Value) -> bool:
    return value.function is not None or value.literal is not None


def _evaluate(value: _Value, dot: Any) -> Any:
    if value.error:
        raise RenderError(value.error)
    found = dot if value.literal is None else value.literal
    for name in value.path:
        found = _field(found, name)
    found = fields_of(found)
    if value.function == "len":
        if found is None:
            return 0
        if isinstance(found, str):
            return len(found.encode())
        if not isinstance(found, dict | list | tuple | Rows):
            raise RenderError(f"len of type {type(found).__name__}")
        return len(found)
    return json_text(found) if value.function == "json" else found


def _field(found: Any, name: str) -> Any:
    fields = fields_of(found)
    if isinstance(fields, dict) and name in fields:
        return fields[name]
    if found is None or isinstance(found, OpenMap):
        return None
    if name in getattr(found, "__struct_encode_fields__", ()):
        return ABSENT
    where = "" if isinstance(fields, dict) else f" in type {type(found).__name__}"
    raise RenderError(f"can't evaluate field {name}{where}")


def _shown(value: Any, *, literal: bool = False) -> str:
    """Format ``value`` as Go's fmt prints it."""
    if isinstance(value, str):
        return value if literal else printable(value)
    if value is None:
        return "<no value>"
    if isinstance(value, Absent):
        return "<nil>"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Titled):
        return value.title
    if isinstance(value, OpenMap):
        pairs = (f"{printable(key)}:{_inside(value[key])}" for key in sorted(value))
        return f"map[{' '.join(pairs)}]"
    if isinstance(value, dict):
        return f"{{{' '.join(map(_inside, value.values()))}}}"
    if isinstance(value, list | tuple | Rows):
        return f"[{' '.join(map(_inside, value))}]"
    return str(value)


def _inside(value: Any) -> str:
    return "<nil>" if value is None else _shown(fields_of(value))
