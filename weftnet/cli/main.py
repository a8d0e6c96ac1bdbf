"""The ``weft`` command: its global options, and how it reports errors.

The commands are listed in :mod:`weftnet.cli.tree`. A user's error ends in one line on standard
error, ``weft: <option>: what is wrong; what to do``, and exit code 1. Usage errors do so too, as in
Weave Net. Source of truth: docs/reference/scripting.md#legacy-options, #output.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.node_container import HOST_ROOT, in_container, in_local_terms
from weftnet.cli.errors import EXIT_USER_ERROR, reporting_errors
from weftnet.cli.hints import command_first
from weftnet.cli.tree import AS_SERVICE, COMMANDS, Root

#: The errors of policy queries, whose exit code 1 means "denied".
EXIT_QUERY_ERROR: Final = 2
#: The units name their EnvironmentFile= in this variable.
ENV_FILE_VARIABLE: Final = "WEFT_ENV_FILE"
NOT_ROOT: Final = "weft must be run as 'root' when run locally"

_HELP = """
Connect containers across hosts, compatibly with Weave Net. To get started, run as root:

\b
  weft launch --detach [PEER]    on each host; PEER is any host already in the network
  docker run --net=weave IMAGE   start a container, which others reach by its name
  weft status                    show this node and its peers

A node is Weftnet running on one host. Its peers are the other nodes of the network. For podman, see
weft setup-cni; for a container that runs already, weft attach.
"""

app = typer.Typer(
    name="weft",
    cls=Root,
    help=_HELP,
    add_completion=True,
    no_args_is_help=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
)


@app.callback(invoke_without_command=True)
def _weft(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
    local: Annotated[bool, typer.Option("--local", hidden=True)] = False,
) -> None:
    if local and os.geteuid() != 0:  # its only effect, since every command runs locally
        print(NOT_ROOT, file=sys.stderr)
        raise typer.Exit(EXIT_USER_ERROR)
    if version:
        from weftnet.cli.commands.about import print_version

        print_version()
    elif context.invoked_subcommand is None:
        with contextlib.redirect_stdout(sys.stderr):  # rich prints help instead of returning it
            typer.echo(context.get_help())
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
    """Return whether exit code 1 is a verdict of this command, or of the one that was meant."""
    names = [word for word in words if not word.startswith("-")]
    return names[:1] == ["policy"] and names[1:2] not in ([], ["list"], ["watch"])


def _run(words: list[str], failure: int) -> int:
    """Run a command; an error without an exit code of its own ends in ``failure``."""
    return reporting_errors(partial(_invoke, words, failure), failure)


def _invoke(words: list[str], failure: int) -> int:
    command = typer.main.get_command(app)
    try:
        role = None
        # a drop-in may run other commands; child processes inherit what has been corrected
        if words[:1] in (["launch"], ["control"], ["router"]) and (
            path := os.environ.pop(ENV_FILE_VARIABLE, "")
        ):
            from weftnet.cli.launch.stored import correct_service

            words, role = correct_service(words, Path(path), os.environ), AS_SERVICE
        result = command.main(words, prog_name="weft", standalone_mode=False, obj=role)
    except typer.TyperException as err:
        if message := _usage_error(err, words):
            print(f"weft: {in_local_terms(message)}", file=sys.stderr)
    except typer.Abort:
        return 128 + signal.SIGINT
    else:
        return result if isinstance(result, int) else 0
    return failure


def _usage_error(err: typer.TyperException, words: list[str]) -> str:
    """Turn typer's usage error into one line, with the option first and the remedy last.

    Returns "" if typer has printed the help instead.
    """
    context = getattr(err, "ctx", None)
    param = getattr(err, "param", None)
    if context is None:  # an option without its value
        command = f"weft {words[0]}" if words and words[0] in COMMANDS else "weft"
    elif context.parent is None and (hint := command_first(words, COMMANDS)):
        return hint
    else:
        command = context.command_path
    message = err.message if param is not None and err.message else err.format_message()
    message = " ".join(message.split()).rstrip(".")
    if param is not None and param.param_type_name == "option":
        message = f"{param.opts[-1]}: {message}"
    return f"{message}; see '{command} --help'" if message else ""
