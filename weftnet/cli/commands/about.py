"""Implements ``weft version`` and ``weft help``."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from weftnet.base.errors import ConfigError
from weftnet.base.version import described
from weftnet.cli.help import help_text

app = typer.Typer()


@app.command("version")
def print_version() -> None:
    """Print the version."""
    print(f"weft {described()}")


@app.command("help")
def help_(
    context: typer.Context,
    command: Annotated[str, typer.Argument(metavar="[COMMAND|options]", show_default=False)] = "",
) -> None:
    """Show the help for weft or for one command. "options" lists all options of weft launch."""
    root: Any = context.find_root().command
    if command == "options":
        typer.echo(help_text(root.commands["launch"], "weft launch", is_complete=True))
    elif command and command not in root.commands:
        raise ConfigError(f"help: no command {command!r}; see 'weft help'")
    else:
        text = help_text(root.commands[command] if command else root, f"weft {command}".rstrip())
        typer.echo(text, err=True)  # as in Weave Net
