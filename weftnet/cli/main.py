"""The ``weft`` command with launch, control, router and version.

The other commands are in :mod:`cli.commands`. A user's error ends in one line on standard error,
``weft: <option>: what is wrong; what to do``, and exit code 1. Usage errors do so too, as in Weave
Net. Heavy imports wait until a command needs them.
Source of truth: docs/protocol/node.md#options, #commands.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib import import_module
from typing import Annotated, Final

import anyio
import typer

from weftnet.base import log
from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.importing import importing
from weftnet.base.standby import wait_for_turn
from weftnet.cli import compat
from weftnet.cli.commands import (
    attach,
    cni,
    demo,
    host,
    ipam,
    kube,
    leave,
    names,
    node,
    policy,
    ui,
)
from weftnet.cli.entry import EXIT_INTERRUPTED
from weftnet.cli.help import add_group, arrange
from weftnet.cli.legacy import LegacyCommand
from weftnet.cli.processes import control_argv, replace_process, router_argv
from weftnet.cli.quick import COMMANDS, complain
from weftnet.cli.record import takes
from weftnet.cli.suggestions import no_such_command
from weftnet.control.options import common as opt
from weftnet.control.options.node import ControlOptions, LaunchOptions, RouterOptions

EXIT_USER_ERROR: Final = 1

logger = logging.getLogger(__name__)

_HELP = """
A flat Ethernet for containers across hosts, compatible with Weave Net. To begin, as root:

\b
  weft launch --detach [PEER]    on each host; PEER is any host that runs already
  weft attach CONTAINER          connect a running container
  weft status                    see the node and its peers
"""

app = typer.Typer(
    name="weft",
    suggest_commands=False,
    help=_HELP,
    add_completion=True,
    no_args_is_help=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
)

_LAUNCH_EXAMPLES = """
Start Weftnet on this host, and join the hosts that you name. With --detach it runs in the
background, else until Ctrl-C.

One host of a network is enough to join it; on the first host, name none. All hosts need the same
password, or none. The node restarts its own processes if they fail, and ends on weft stop.

Examples:

  weft launch

  weft launch --detach 192.0.2.10

  weft launch 192.0.2.10 --password-file /etc/weft/password

  weft launch host1 host2:6783 --no-discovery --trusted-subnets 10.0.0.0/8

  weft launch host1 --ipalloc-range 10.40.0.0/16 --ipalloc-init consensus=3

  weft launch --resume

  weft launch --static /etc/weft/peers.toml

  weft launch --resume --standby
"""

_CONTROL_EXAMPLES = """
Run control alone: membership and the HTTP API. The options are those of weft launch for these.

Examples:

  weft control 192.0.2.10 --password-file /etc/weft/password

  weft control --static peers.toml --nickname host1 --http-addr 127.0.0.1:6784
"""

_ROUTER_EXAMPLES = """
Run the router alone. It forwards frames by the tables that control sends.

Examples:

  weft router

  weft router --weave-bridge weave --mtu auto --capture tap --loops auto
"""


@app.callback(invoke_without_command=True)
def _weft(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version and exit.")] = False,
    local: Annotated[bool, typer.Option("--local", hidden=True)] = False,
) -> None:
    if local:
        compat.check_local()
    if version:
        _print_version()
    elif context.invoked_subcommand is None:
        with contextlib.redirect_stdout(sys.stderr):  # rich prints help instead of returning it
            typer.echo(context.get_help())
        raise typer.Exit(EXIT_USER_ERROR)


@app.command(help=_LAUNCH_EXAMPLES, cls=LegacyCommand)
@takes(LaunchOptions, opt.PANELS)
def launch(options: LaunchOptions) -> None:
    """Start control and router and keep them alive."""
    from weftnet.cli.launch.supervisor import Supervisor
    from weftnet.control.adopt.in_the_way import check_place
    from weftnet.control.place import Place

    log.setup(options.log_level, options.log_format)
    if _printed(options):
        return
    _take_password(options)
    if options.detach:
        from weftnet.cli.launch.detached import detach

        detach(options)
        return
    _check_static(options)
    if not options.adopt:
        check_place(options.capture, options.bridge)
    replaces = (options.host, options.port) if options.adopt else None
    with Place(options.control_socket, standby=options.standby, replaces=replaces) as place:
        supervisor = Supervisor(
            control_argv(options),
            router_argv(options),
            place=place,
            ready_file=options.ready_file,
        )
        raise typer.Exit(anyio.run(supervisor.run))


@app.command(help=_CONTROL_EXAMPLES, cls=LegacyCommand)
@takes(ControlOptions, opt.PANELS)
def control(options: ControlOptions) -> None:
    """Run control, which joins the network and serves the router."""
    with importing():
        from weftnet.cli.commands.ranges import settle_range
        from weftnet.control.daemon import run

        obstacle: Callable[[], str] = str
        if options.kubernetes:  # imported now, since a process that stands by has the time
            import_module("weftnet.control.kube.policy")
            from weftnet.control.kube.updates import update_obstacle

            obstacle = update_obstacle

    log.setup(options.log_level, options.log_format)
    if _printed(options):
        return
    _check_static(options)
    wait_for_turn(obstacle)
    with contextlib.ExitStack() as held:
        if options.kubernetes:
            from weftnet.control.kube.failures import failures_told

            held.enter_context(failures_told())
        if options.static is None:
            given, allowed = options.ipalloc_range, options.allow_overlap or ()
            settled = settle_range(given, options.bridge, allowed, options.db_prefix)
            options = replace(options, ipalloc_range=settled)
        anyio.run(run, options, backend_options={"use_uvloop": True})


@app.command(help=_ROUTER_EXAMPLES)
@takes(RouterOptions, opt.PANELS)
def router(options: RouterOptions) -> None:
    """Replace this process by the router."""
    replace_process(router_argv(options))


@app.command()
def version() -> None:
    """Print the version."""
    _print_version()


app.add_typer(node.app)
app.add_typer(ui.app)
app.add_typer(ipam.app)
app.add_typer(leave.app)
app.add_typer(host.app)
app.add_typer(attach.app)
app.add_typer(names.app)
app.add_typer(cni.app)
app.add_typer(demo.app)
app.add_typer(kube.app)
app.add_typer(compat.app)
arrange(app)
add_group(app, "policy", policy.app, "Diagnosis")


def _print_version() -> None:
    from weftnet.base.version import described

    typer.echo(f"weft {described()}")


def _printed(options: ControlOptions) -> bool:
    """Print version or peer name, if an option asks for it instead of a node; return if so."""
    if options.version:
        _print_version()
    elif options.print_peer_name:
        from weftnet.cli.commands.peer_name import peer_name

        typer.echo(peer_name(options))
    return options.version or options.print_peer_name


def _check_static(options: ControlOptions) -> None:
    if options.static is not None and options.peers:
        raise ConfigError(
            "--static: the peers file names all peers; give no others on the command line"
        )
    if options.static is not None and options.kubernetes:
        raise ConfigError(
            "--static: nodes of Kubernetes are in a mesh; leave out --static or --kubernetes"
        )


def _take_password(options: LaunchOptions) -> None:
    """Move a password from the command line to the environment for the child processes."""
    if options.password is None:
        return
    if options.password_file is not None:
        raise ConfigError(
            "--password: --password-file gives a password already; use only one of them"
        )
    os.environ["WEAVE_PASSWORD"] = options.password
    logger.warning("--password shows in the process list; use --password-file")


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    command = typer.main.get_command(app)
    words = sys.argv[1:] if arguments is None else arguments
    try:
        _check_text(words)
        result = command.main(arguments, prog_name="weft", standalone_mode=False)
        if sys.stdout is not None:
            sys.stdout.flush()  # report a full disk here, before Python does so at exit
    except typer.TyperException as err:
        print(_usage_error(err, words), file=sys.stderr)
    except WeftError as err:
        return complain(err)
    except (KeyboardInterrupt, typer.Abort):
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        _forget_output()
    except OSError as err:
        if err.errno != errno.ENOSPC or err.filename is not None:
            raise
        _forget_output()
        print(f"weft: the output cannot be written: {err.strerror}", file=sys.stderr)
    else:
        return result if isinstance(result, int) else 0
    return EXIT_USER_ERROR


def _check_text(arguments: Sequence[str]) -> None:
    """Raise ConfigError for an argument that is not UTF-8, since all names and addresses are."""
    for argument in arguments:
        if not argument.isascii() and any("\ud800" <= char <= "\udfff" for char in argument):
            raise ConfigError(f"{ascii(argument)[1:-1]}: this argument is not valid UTF-8")


def _forget_output() -> None:
    """Discard the rest of standard output, so that Python prints no error at exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)


def _usage_error(err: typer.TyperException, words: list[str]) -> str:
    """Turn typer's usage error into one line, with the option first and the remedy last.

    For an option without its value, typer does not name the command. The first word is the command
    then.
    """
    context = getattr(err, "ctx", None)
    param = getattr(err, "param", None)
    command = "weft"
    if context is not None:
        command = context.command_path
    elif words and not words[0].startswith("-"):
        command = f"weft {words[0]}"
    message = _one_line(err.message if param is not None and err.message else err.format_message())
    message = message.rstrip(".")
    if (unknown := re.fullmatch("No such command '(.*)'", message)) is not None:
        return no_such_command(unknown[1], COMMANDS)
    if param is not None and getattr(param, "opts", None):
        message = f"{param.opts[-1]}: {message}"
    return f"weft: {message}; see '{command} --help'"


def _one_line(text: str) -> str:
    return " ".join(text.split())
