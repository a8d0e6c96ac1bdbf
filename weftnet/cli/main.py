"""Defines the ``weft`` command with its global options, and reports usage errors.

The subcommands are listed in :mod:`weftnet.cli.tree`. A user's error ends in one line on standard
error, ``weft: <option>: what is wrong; what to do``, and exit code 1. Usage errors also exit with
1, as in Weave Net.

Ref: docs/reference/scripting.md#legacy-options, #output.
"""

from __future__ import annotations

import os
import signal
import sys
from functools import partial
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.base.node_container import HOST_ROOT, in_container
from weftnet.cli.errors import EXIT_USER_ERROR, print_error, reporting_errors
from weftnet.cli.hints import command_first
from weftnet.cli.tree import COMMANDS, ENV_FILE_VARIABLE, INHERITED_VARIABLE, Root
from weftnet.cli.usage import usage_problem

#: The exit code for an error in a policy query, where exit code 1 means "denied".
EXIT_QUERY_ERROR: Final = 2
NOT_ROOT: Final = "weft must be run as 'root' when run locally"

_HELP = """
Connect containers across hosts, encrypted, and compatibly with Weave Net.

To get started, run as root:
  weft launch --detach               on the first host: start its node
  weft invite                        there: print a token for another host
  weft launch --detach --join TOKEN  on that host: start its node, and join
  docker run --net=weave IMAGE       on any host: start a container
"""
_EPILOG = """
Each command has --help. For podman, see weft setup-cni.
"""

app = typer.Typer(
    name="weft",
    cls=Root,
    help=_HELP,
    epilog=_EPILOG,
    add_completion=True,
    no_args_is_help=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)


@app.callback(invoke_without_command=True)
def _weft(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
    local: Annotated[bool, typer.Option("--local", hidden=True)] = False,
) -> None:
    # This check for root is all that --local does, since every command runs locally.
    if local and os.geteuid() != 0:
        print(NOT_ROOT, file=sys.stderr)
        raise typer.Exit(EXIT_USER_ERROR)
    if version:
        from weftnet.cli.commands.about import print_version

        print_version()
    elif context.invoked_subcommand is None:
        typer.echo(context.get_help(), err=True)
        raise typer.Exit(EXIT_USER_ERROR)


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    if in_container():
        os.environ["HOST_ROOT"] = HOST_ROOT
    words = sys.argv[1:] if arguments is None else arguments
    if not _is_policy_query(words):
        return _run(words, EXIT_USER_ERROR)
    try:
        return _run(words, EXIT_QUERY_ERROR)
    except Exception:  # noqa: BLE001  Python's own exit code for a bug would read as "denied"
        sys.excepthook(*sys.exc_info())
        return EXIT_QUERY_ERROR


def _is_policy_query(words: list[str]) -> bool:
    """Return whether the words are a policy query, even a misspelt one. There, 1 means "denied"."""
    names = [word for word in words if not word.startswith("-")]
    return names[:1] == ["policy"] and names[1:2] not in ([], ["list"], ["watch"])


def _run(words: list[str], failure: int) -> int:
    """Run a command; an error without an exit code of its own ends in ``failure``."""
    return reporting_errors(partial(_invoke, words, failure), failure)


def _invoke(words: list[str], failure: int) -> int:
    command = typer.main.get_command(app)
    origin = None
    try:
        if words[:1] == ["launch"] and (record := os.environ.pop(INHERITED_VARIABLE, "")):
            from weftnet.cli.launch.serving import resume

            return resume(record)
        # Only the command that runs the node reads the file. A drop-in may run other commands.
        if words[:1] == ["launch"] and (path := os.environ.pop(ENV_FILE_VARIABLE, "")):
            from weftnet.cli.launch.plan import read_file

            origin, arguments = read_file(words[1:], path)
            words = ["launch", *arguments]
        result = command.main(words, prog_name="weft", standalone_mode=False, obj=origin)
    except typer.TyperException as err:
        if type(err).__name__ == "NoArgsIsHelpError":  # typer does not export the class
            typer.echo(err.message)
        # A mistake in weft.env persists, so exit with the code at which systemd does not restart.
        elif origin is not None:
            return print_error(StartRefusedError(_usage_error(err, words)))
        else:
            print_error(ConfigError(_usage_error(err, words)))
    except typer.Abort:
        return 128 + signal.SIGINT
    else:
        return result if isinstance(result, int) else 0
    return failure


def _usage_error(err: typer.TyperException, words: list[str]) -> str:
    """Turn typer's usage error into one line, with the option first and the remedy last."""
    context = getattr(err, "ctx", None)
    if context is None:  # an option without its value
        command = f"weft {words[0]}" if words and words[0] in COMMANDS else "weft"
    elif context.parent is None and (hint := command_first(words, COMMANDS)):
        return hint
    else:
        command = context.command_path
    return f"{usage_problem(err)}; see '{command} --help'"
