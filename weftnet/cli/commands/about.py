"""Commands about ``weft`` itself: version, help."""

from __future__ import annotations

import contextlib
import sys
from typing import Annotated

import typer

from weftnet.base.errors import ConfigError
from weftnet.base.version import described

app = typer.Typer()


@app.command("version")
def print_version() -> None:
    """Print the version."""
    print(f"weft {described()}")


@app.command("help")
def help_(
    context: typer.Context,
    command: Annotated[str, typer.Argument(metavar="[COMMAND]", show_default=False)] = "",
) -> None:
    """Show the help for weft or for one command."""
    shown = context.find_root()
    if command:
        found = shown.command.get_command(shown, command)  # type: ignore[attr-defined]
        if found is None:
            raise ConfigError(f"help: no command {command!r}; see 'weft help'")
        shown = type(shown)(found, info_name=command, parent=shown)
    with contextlib.redirect_stdout(sys.stderr):  # Weave Net prints help there
        typer.echo(shown.get_help())
