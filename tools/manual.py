"""Write the man pages of ``weft`` and its commands: ``python tools/manual.py DIRECTORY``.

Everything in the pages comes from the command line itself, so they have what ``--help`` shows.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import typer

from weftnet.base.version import VERSION
from weftnet.cli.main import app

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
    shown = visible_commands()
    (directory / "weft.1").write_text(_lines(_overview(shown)), encoding="utf-8")
    for name, command in leaves(shown):
        page = _lines(_page(name, command))
        (directory / f"weft-{name.replace(' ', '-')}.1").write_text(page, encoding="utf-8")


def visible_commands() -> dict[str, Any]:
    """Return the commands that ``weft --help`` lists, in its order."""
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
    options = options_of(command)
    yield from (".SH SYNOPSIS", f".B weft {_text(name)}")
    yield _text(synopsis(command)) or "\\&"
    yield ".SH DESCRIPTION"
    for paragraph in command.help.split("\n\n"):
        if paragraph == "Examples:":
            yield ".SH EXAMPLES"
        elif paragraph.startswith("  "):
            yield from (".PP", ".RS 4", ".nf", _text(paragraph.strip()), ".fi", ".RE")
        else:
            yield from (".PP", _text(paragraph))
    if options:
        yield ".SH OPTIONS"
    for option in sorted(options, key=lambda each: each.rich_help_panel or ""):
        default = f" Default: {shown}." if (shown := default_of(option)) else ""
        yield from _item(", ".join(spellings(option)), f"{option.help or ''}{default}")
    yield from (".SH SEE ALSO", ".BR weft (1)")


def options_of(command: Any) -> list[Any]:
    """Return the options that a command's help lists."""
    return [p for p in command.params if p.param_type_name != "argument" and not p.hidden]


def synopsis(command: Any) -> str:
    """Return what follows a command's name on the command line."""
    arguments = [p.metavar or "" for p in command.params if p.param_type_name == "argument"]
    return " ".join(["[OPTION]..." if options_of(command) else "", *arguments]).strip()


def spellings(option: Any) -> list[str]:
    """Return each name of an option, with the placeholder for its value."""
    value = f" {option.metavar}" if option.metavar else ""
    return [f"{name}{value}" for name in (*option.opts, *option.secondary_opts)]


def default_of(option: Any) -> str:
    """Return the default of an option as the help shows it; "" if it shows none."""
    shown = option.show_default
    if isinstance(shown, str):
        return shown
    if option.is_flag or shown is False or option.default in (None, "") or callable(option.default):
        return ""
    return str(option.default)


def _item(term: str, about: str) -> tuple[str, ...]:
    return ".TP", f".B {_text(term)}", _text(about)


def _text(text: str) -> str:
    """Escape what troff would take for a request, and use plain hyphens, so that they are found."""
    plain = re.sub(r"\s+", " ", text).replace("\\", "\\e").replace("-", "\\-")
    return f"\\&{plain}" if plain[:1] in (".", "'") else plain


if __name__ == "__main__":
    main(Path(sys.argv[1]))
