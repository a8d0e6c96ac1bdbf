"""Formats ``--help`` as plain text, 80 columns wide, the same on a terminal and in a pipe.

In a help text, indented lines are examples, which are never wrapped. The help of ``weft launch``
lists only its common options; ``weft help options`` adds its epilog and its other options. The man
pages and the reference are generated with the same functions.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, Final

from weftnet.cli.terminal import bold
from weftnet.options.declaration import Panel

WIDTH: Final = 80
_OPTIONS: Final = "Options"
#: Maximum width of the left column of a list. A longer option or command gets a line of its own.
_TERM_LEN_MAX: Final = 24
_MORE: Final = """\
All options: weft help options, or man weft-launch
Manual:      docs/reference/commands.md, installed in /usr/share/doc/weftnet"""

_Row = tuple[str, str]


def help_text(command: Any, name: str, *, is_complete: bool = False) -> str:
    """Return the help of a command; ``name`` is what the user types to run it."""
    panels = by_panel(options_of(command))
    if command.name == "launch" and not is_complete:
        rows = {Panel.COMMON.value: [(names_of(o), summary(o.help)) for o in panels[Panel.COMMON]]}
        epilog = [_MORE]
    else:
        rows = {title: [(names_of(o), meaning_of(o)) for o in panels[title]] for title in panels}
        epilog = list(map(_paragraph, paragraphs(command.epilog)))
    usage = f"{bold('Usage:')} {name} {synopsis(command)}".rstrip()
    text = [usage, *map(_paragraph, paragraphs(command.help))]
    lists = _lists(_commands(command), {"Arguments": _arguments(command), **rows})
    parts = [*text, *epilog, *lists] if is_complete else [*text, *lists, *epilog]
    return "\n\n".join(parts)


def paragraphs(text: str | None) -> list[str]:
    """Split a help text into paragraphs."""
    return text.strip("\n").split("\n\n") if text else []


def split_examples(paragraph: str) -> tuple[str, list[str]]:
    """Return the prose of a paragraph as one line, and the examples that follow it."""
    prose, *examples = paragraph.split("\n  ")
    return " ".join(prose.split()), examples


def summary(text: str) -> str:
    """Return the first sentence of a help text."""
    first = " ".join(text.partition("\n\n")[0].split())
    return first.partition(". ")[0].rstrip(".") + "."


def options_of(command: Any, *, hidden: bool = False) -> list[Any]:
    """Return the options that a command's help lists, or with ``hidden`` the options it omits."""
    return [p for p in command.params if p.param_type_name == "option" and p.hidden == hidden]


def by_panel(entries: Iterable[Any]) -> dict[str, list[Any]]:
    """Group options or commands by their headings."""
    panels: dict[str, list[Any]] = {}
    for each in entries:
        panel = each.rich_help_panel
        panels.setdefault(panel if isinstance(panel, str) else _OPTIONS, []).append(each)
    return panels


def synopsis(command: Any) -> str:
    """Return what follows a command's name on the command line."""
    if hasattr(command, "commands"):
        return "COMMAND [ARGUMENT]..."
    arguments = [p.metavar or "" for p in command.params if p.param_type_name == "argument"]
    return " ".join(["[OPTION]..." if options_of(command) else "", *arguments]).strip()


def names_of(option: Any) -> str:
    """Return the names of an option, the short one first, and the placeholder for its value."""
    names = ", ".join([*sorted(option.opts, key=len), *option.secondary_opts])
    return f"{names} {option.metavar or ''}".rstrip()


def meaning_of(option: Any) -> str:
    """Return the help text of an option or argument, with its default and its variable."""
    default = default_of(option)
    parts = (
        option.help,
        default and f"Default: {default.removesuffix('.')}.",
        option.envvar and f"Variable: {option.envvar}.",
    )
    return " ".join(filter(None, parts))


def default_of(option: Any) -> str:
    """Return the default of an option or argument as the help shows it; "" if it shows none."""
    shown, default = option.show_default, option.default
    if isinstance(shown, str):
        return shown
    if not shown or default in (None, "") or isinstance(default, bool) or callable(default):
        return ""
    return str(default)


def _arguments(command: Any) -> list[_Row]:
    arguments = (each for each in command.params if each.param_type_name == "argument")
    return [(each.metavar, text) for each in arguments if (text := meaning_of(each))]


def _commands(group: Any) -> dict[str, list[_Row]]:
    names = group.list_commands(None) if hasattr(group, "commands") else ()
    panels = by_panel(group.commands[name] for name in names)
    return {title: [(c.name, c.short_help) for c in each] for title, each in panels.items()}


def _paragraph(paragraph: str) -> str:
    prose, examples = split_examples(paragraph)
    lines = _wrap(prose, WIDTH)
    return "\n".join([*(map(bold, lines) if examples else lines), *(f"  {e}" for e in examples)])


def _lists(*groups: dict[str, list[_Row]]) -> Iterator[str]:
    """Yield a list for each title. The lists of a group are aligned with each other."""
    for group in groups:
        lengths = (len(term) for rows in group.values() for term, _ in rows)
        width = max((each for each in lengths if each <= _TERM_LEN_MAX), default=0)
        for title, rows in group.items():
            if rows:
                yield "\n".join([bold(f"{title}:"), *(_row(*row, width) for row in rows)])


def _row(term: str, text: str, width: int) -> str:
    indent = " " * (width + 4)
    body = ("\n" + indent).join(_wrap(text, WIDTH - len(indent)))
    return (f"  {term:<{width}}  " if len(term) <= width else f"  {term}\n{indent}") + body


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
