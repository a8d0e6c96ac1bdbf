"""Write the man pages of ``weft`` and its commands: ``python tools/manual.py DIRECTORY``.

Everything in the pages comes from the command line itself, so they have the texts of ``--help``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import typer

from weftnet.base.version import VERSION
from weftnet.cli.help import (
    by_panel,
    meaning_of,
    names_of,
    options_of,
    paragraphs,
    split_examples,
    synopsis,
)
from weftnet.cli.main import app
from weftnet.options.declaration import Panel

_FILES: Final = (
    ("/etc/weft/weft.env", 'Variables of the node, and its stored options as WEFT_ARGS="...".'),
    ("/etc/weft/password", "The usual place for the password of all routers."),
    ("/var/lib/weave/weft-data.db", "The node's name, addresses and attached containers."),
    ("/run/weave/weave.sock", "The HTTP API of the running node."),
)
_EXIT_CODES: Final = (
    ("0", "Done."),
    ("1", "Wrong use, a refusal, a node that was never launched, or one that is not ready."),
    ("2", "The node was launched, but does not run."),
    ("78", "The node does not start, since it would lose its password or a setting."),
)


def main(directory: Path) -> None:
    """Write all pages into ``directory``."""
    directory.mkdir(parents=True, exist_ok=True)
    shown = documented_commands()
    (directory / "weft.1").write_text(_lines(_overview(shown)), encoding="utf-8")
    for name, command in leaves(shown):
        page = _lines(_page(name, command))
        (directory / f"weft-{name.replace(' ', '-')}.1").write_text(page, encoding="utf-8")


def documented_commands() -> dict[str, Any]:
    """Return the commands of ``weft --help`` in its order, then those for services and pods."""
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    return {name: command for name, command in commands.items() if not command.hidden}


def leaves(commands: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each command with its name, and a group's subcommands in place of the group."""
    for name, command in commands.items():
        if inner := getattr(command, "commands", None):
            yield from ((f"{name} {each}", found) for each, found in inner.items())
        else:
            yield name, command


def _lines(parts: Iterator[str]) -> str:
    return "".join(f"{part}\n" for part in parts)


def _head(name: str, about: str) -> Iterator[str]:
    yield f'.TH {name.upper()} 1 "" "Weftnet {VERSION}" "Weftnet"'
    yield from (".nh", ".ad l")
    yield from (".SH NAME", f"{name} \\- {_text(about.rstrip('.'))}")


def _overview(commands: dict[str, Any]) -> Iterator[str]:
    yield from _head("weft", "connect the containers of many hosts by one flat Ethernet")
    yield from (".SH SYNOPSIS", ".B weft", ".I COMMAND", "[\\fIARGUMENT\\fR]...")
    yield ".SH DESCRIPTION"
    yield "Each command has a page of its own, such as"
    yield ".BR weft\\-launch (1)."
    panel = ""
    for name, command in commands.items():
        if command.rich_help_panel != panel:
            panel = command.rich_help_panel
            yield f".SS {_text(panel)}"
        yield from _item(name, command.short_help)
    yield ".SH FILES"
    for path, about in _FILES:
        yield from _item(path, about)
    yield ".SH EXIT STATUS"
    for code, about in _EXIT_CODES:
        yield from _item(code, about)


def _page(name: str, command: Any) -> Iterator[str]:
    yield from _head(f"weft-{name.replace(' ', '-')}", command.short_help)
    yield from (".SH SYNOPSIS", f".B weft {_text(name)}")
    yield _text(synopsis(command)) or "\\&"
    yield ".SH DESCRIPTION"
    for paragraph in (*paragraphs(command.help), *paragraphs(command.epilog)):
        prose, examples = split_examples(paragraph)
        yield from (".PP", _text(prose))
        if examples:
            yield from (".RS 4", ".nf", *map(_text, examples), ".fi", ".RE")
    panels = by_panel(options_of(command))
    if hidden := options_of(command, hidden=True):
        panels[Panel.INTERNAL] = hidden
    for title, options in panels.items():
        yield f".SH {_text(title.upper())}"
        for option in options:
            yield from _item(names_of(option), meaning_of(option))
    yield from (".SH SEE ALSO", ".BR weft (1)")


def _item(term: str, about: str) -> tuple[str, ...]:
    return ".TP", f".B {_text(term)}", _text(about)


def _text(text: str) -> str:
    """Escape what troff would take for a request, and use plain hyphens, so that they are found."""
    plain = re.sub(r"\s+", " ", text).replace("\\", "\\e").replace("-", "\\-")
    return f"\\&{plain}" if plain[:1] in (".", "'") else plain


if __name__ == "__main__":
    main(Path(sys.argv[1]))
