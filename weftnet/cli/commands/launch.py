"""Implements ``weft launch``, which runs a node in the foreground or in the background.

Ref: docs/reference/commands.md#weft-launch, docs/operate/service.md#start-and-stop.
"""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio
import msgspec
import typer
from typer.core import TyperCommand

from weftnet.base import log
from weftnet.base.errors import OptionError
from weftnet.base.standby import REPLACES
from weftnet.cli.commands.about import print_version
from weftnet.cli.hints import refuse_stray_tokens, refuse_tokens
from weftnet.cli.launch import running
from weftnet.cli.launch.arguments import command_line, explicit, given, typed_in
from weftnet.cli.launch.control import refusing_mistakes, with_shared
from weftnet.cli.launch.host_checks import check_host, check_kernel, check_mtu
from weftnet.cli.launch.plan import Origin, Plan, take_password
from weftnet.cli.launch.stored import TURNED_OFF, Launch, Stored
from weftnet.cli.launch.supervisor import Companion, Supervisor
from weftnet.cli.legacy import strip_legacy
from weftnet.cli.options import takes
from weftnet.cli.terminal import notify
from weftnet.control.node_lock import NodeLock
from weftnet.control.password import refuse_peers
from weftnet.control.restarts import RestartLog
from weftnet.options.common import DEFAULT_CONTROL_SOCKET
from weftnet.options.node import ControlOptions, LaunchOptions, parse_host
from weftnet.options.settings import LAUNCHED_WITH, Settings

if TYPE_CHECKING:
    from weftnet.members.tokens import Token

app = typer.Typer()

_LAUNCH = """
Start a node on this host. After the first launch, weft invite prints the command by which another
host joins, with encryption.

Examples:
  weft launch --detach
  weft launch --detach --join TOKEN
  weft launch --detach --ipalloc-range 10.40.0.0/16
"""

_DETAILS = """
The node restarts its own processes if they fail. It runs until weft stop, or until Ctrl-C if you
omit --detach. --detach stores the options and peers in /etc/weft/weft.env, and prints what changes.
A launch without options or peers uses the stored ones, and a launch that omits only some of them is
refused. With --detach, a node that already runs with other options restarts without a pause in
traffic. If its options are the same, it is left alone. To change single options, see weft set.

A new node admits nobody until you invite a host. To join a network that does not use tokens, such
as one with Weave Net routers, give the address of any peer, and the network's password. The other
peers are discovered. With --no-password instead, traffic is not encrypted, and anybody who reaches
the port can join.

More examples:
  weft launch --detach --password-file /etc/weft/password 192.0.2.10
  weft launch --detach --join-file token
  weft launch --password-file /etc/weft/password --static /etc/weft/peers.toml
  weft launch --resume --standby
"""


class LegacyCommand(TyperCommand):
    """A command whose arguments go through :func:`strip_legacy` first."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Remove Weave Net's legacy options with a warning, and parse the other arguments."""
        # Refuse a misplaced join token. The root command does so too, but never sees the
        # stored options.
        if not ctx.resilient_parsing:
            refuse_stray_tokens([ctx.info_name, *args])
        flags = {name for param in self.params if _is_flag(param) for name in param.opts}
        valued = {name for param in self.params for name in param.opts if name.startswith("-")}
        with refusing_mistakes():
            kept, warnings = strip_legacy(args, flags, valued - flags)
        for warning in warnings:
            notify(warning)
        named = {each.partition("=")[0] for each in args}.intersection(flags).difference(kept)
        ctx.meta[TURNED_OFF] = [each.name for each in self.params if named.intersection(each.opts)]
        return super().parse_args(ctx, kept)


def _is_flag(param: Any) -> bool:
    return bool(getattr(param, "is_flag", False))


@app.command(help=_LAUNCH, epilog=_DETAILS, cls=LegacyCommand)
@takes(LaunchOptions)
def launch(options: LaunchOptions, context: typer.Context) -> None:
    """Start and supervise control and router."""
    log.setup(options.log_level, options.log_format)
    if print_only(options):
        return
    check_kernel()
    token = None
    if options.join is not None or options.join_file is not None:
        from weftnet.cli.launch import joining

        options, token = joining.take_token(options)
    refuse_tokens(options.peers or ())
    # Only the host's own node has stored options. A node with another control socket is an
    # additional node.
    has_stored = options.control_socket == DEFAULT_CONTROL_SOCKET and os.geteuid() == 0
    if options.detach:
        from weftnet.cli import pod
        from weftnet.cli.launch.detach import detach

        pod.refuse_in_pod("launch")
        take_password(options)
        detach(options, context, token, has_stored=has_stored)
    elif options.as_json:
        raise OptionError("--json", "this option needs --detach")
    elif token is not None and not options.standby and running.is_running(options):
        joining.join_running(options, context, token)
    elif isinstance(context.obj, Origin):  # the arguments come from the settings file
        _supervise(options, explicit(context), context, token, context.obj)
    elif not has_stored or options.no_stored_options or options.kubernetes:
        if options.static and not (token or options.password or LAUNCHED_WITH in os.environ):
            refuse_peers(options)
        origin = Origin.here(command_line(given(options, typed_in(context))))
        _supervise(options, explicit(context), context, token, origin)
    else:
        _supervise_with_stored(options, context, token)


def _supervise_with_stored(
    options: LaunchOptions, context: typer.Context, token: Token | None
) -> None:
    """Run a node in the foreground with its own options and the stored ones. Stores nothing."""
    inherited = running.foreground_options(options.control_socket) if options.standby else {}
    planned = Launch.of(context, options, Stored(), inherited)
    for message in planned.describe(is_stored=False):
        notify(*message)
    origin = Origin.here([], planned.path)
    # A user's own unit may not set WEFT_ENV_FILE, so record the settings here.
    if "NOTIFY_SOCKET" in os.environ:
        os.environ.update(planned.settings.to_environ())
    planned.check_state_stays(is_running=options.standby)
    found = replace(planned.options(), password=options.password or planned.options().password)
    if planned.adds_peers(options) and not (token or found.password):
        refuse_peers(found)
    if options.password or {*planned.changed()} - {"standby"}:  # the file is not all that counts
        take_password(found)
        found, origin = replace(found, password=None), Origin.here(planned.arguments)
    log.setup(found.log_level, found.log_format)
    _supervise(found, planned.explicit(), context, token, origin, planned.settings)


def _supervise(
    options: LaunchOptions,
    fields: frozenset[str],
    context: typer.Context,
    token: Token | None,
    origin: Origin,
    settings: Settings | None = None,
) -> None:
    """Run a node in the foreground. ``fields`` are the field names of the options that are set."""
    with refusing_mistakes():
        parse_host(options.host)  # Otherwise both children would report the mistake.
        check_mtu(options)
        take_password(options)
    check_host(options)
    if token is not None:
        from weftnet.cli.launch import joining

        joining.join_before_start(options, fields, token)
    if not origin.path:
        origin, settings = Origin.here(origin.words), Settings.of(origin.words, {})
    settings = settings or Settings.from_environ(os.environ)
    assert settings is not None
    plan = Plan.of(origin, options, fields, typed_in(context), settings)
    replaces = (options.host, with_shared(options, fields).port) if options.adopt else None
    note = msgspec.json.encode(plan.note).decode()
    with NodeLock(
        options.control_socket, standby=options.standby, replaces=replaces, note=note
    ) as lock:
        restarts = RestartLog(options.control_socket)
        supervisor = Supervisor(
            plan.commands, lock, options.ready_file, options.kubernetes, restarts=restarts
        )
        companions: list[Companion] = []
        if not options.kubernetes:  # the DaemonSet changes a pod, by starting another one
            from weftnet.cli.launch.serving import Server

            companions.append(Server(supervisor, plan, lock, options.ready_file).run)
        if REPLACES in os.environ and options.standby:
            from weftnet.cli.launch.succession import succeed

            companions.append(partial(succeed, supervisor, options.control_socket))
        if code := anyio.run(supervisor.run, *companions):
            raise typer.Exit(code)
        lock.stopped()


def print_only(options: ControlOptions) -> bool:
    """Handle --version and --print-peer-name; return whether one of them was given."""
    if options.version:
        print_version()
    elif options.print_peer_name:
        from weftnet.cli.commands.peer_name import peer_name

        typer.echo(peer_name(options))
    return options.version or options.print_peer_name
