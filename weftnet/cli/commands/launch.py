"""Commands that run a node or one of its processes: launch, control, router.

Source of truth: docs/reference/commands.md#weft-launch, docs/protocol/node.md#start-and-stop.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import anyio
import typer

from weftnet.base import log
from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.importing import importing
from weftnet.base.standby import is_standby, wait_for_activation
from weftnet.cli.commands.about import print_version
from weftnet.cli.legacy import LegacyCommand, variable_warnings
from weftnet.cli.options import takes
from weftnet.cli.processes import control_argv, replace_process, router_argv
from weftnet.cli.tree import AS_SERVICE
from weftnet.options.common import DEFAULT_CONTROL_SOCKET
from weftnet.options.node import ControlOptions, LaunchOptions, RouterOptions

logger = logging.getLogger(__name__)

app = typer.Typer()

_LAUNCH = """
Start a node on this host, and connect it to the peers that you name. It runs in the background with
--detach, otherwise until Ctrl-C.

On the first host, name no peer. There, weft invite prints the command for each further host, which
joins encrypted. Without a token, one peer is enough to join a network, and all nodes need the same
password, or none. The node restarts its own processes if they fail, and runs until weft stop.

--detach stores the options and peers in /etc/weft/weft.env, and prints what changes. A launch
without any uses the stored ones.

Examples:

  weft launch

  weft launch --detach --join TOKEN

  weft launch --detach 192.0.2.10

  weft launch 192.0.2.10 --password-file /etc/weft/password

  weft launch host1 host2:6783 --no-discovery --trusted-subnets 10.0.0.0/8

  weft launch host1 --ipalloc-range 10.40.0.0/16 --ipalloc-init consensus=3

  weft launch --resume

  weft launch --static /etc/weft/peers.toml

  weft launch --resume --standby
"""

_CONTROL = """
Run only the control process: mesh, IPAM, DNS and HTTP API. weft launch starts it for you, and takes
the same options.

Examples:

  weft control 192.0.2.10 --password-file /etc/weft/password

  weft control --static peers.toml --nickname host1 --http-addr 127.0.0.1:6784
"""

_ROUTER = """
Run only the router process, which forwards frames. It gets its configuration from the control
process. weft launch starts it for you, and takes the same options.

Examples:

  weft router

  weft router --weave-bridge weave --mtu auto --capture tap --loops auto
"""


@app.command(help=_LAUNCH, cls=LegacyCommand)
@takes(LaunchOptions)
def launch(options: LaunchOptions, context: typer.Context) -> None:
    """Start and supervise control and router."""
    log.setup(options.log_level, options.log_format)
    if _print_only(options):
        return
    if options.join is None and options.join_file is None:
        _launch(options, context, lambda _: contextlib.nullcontext())
        return
    from weftnet.cli.launch import joining
    from weftnet.control.run_lock import RunLock

    options, token = joining.take_token(options)
    if token and not options.standby and RunLock(options.control_socket).holder() is not None:
        joining.join_running(options, token)
    else:
        _launch(options, context, partial(joining.offering, token))


def _launch(
    options: LaunchOptions,
    context: typer.Context,
    offering: Callable[[str], contextlib.AbstractContextManager[None]],
) -> None:
    """Start a node. ``offering`` keeps a token ready for the control with a ``--db-prefix``."""
    from weftnet.cli.launch.supervisor import Supervisor
    from weftnet.control.node_lock import NodeLock
    from weftnet.migration.conflicts import check_devices

    # an additional node has its own socket; a service or pod has got its settings already
    has_stored = options.control_socket == DEFAULT_CONTROL_SOCKET and os.geteuid() == 0
    is_managed = options.kubernetes or context.obj == AS_SERVICE
    if has_stored and not (options.detach or options.no_stored_options or is_managed):
        options = _with_stored(options, context)
        log.setup(options.log_level, options.log_format)
    _check_mtu(options)
    _take_password(options)
    if options.detach:
        from weftnet.cli.launch.detached import detach
        from weftnet.cli.launch.stored import Launch, Stored
        from weftnet.doctor.weave_docker import find_dependents

        for line in variable_warnings(os.environ, in_pod=False):
            typer.echo(f"weft: {line}", err=True)
        planned = Launch(context, options, Stored()) if has_stored else None
        with offering((options if planned is None else planned.options()).db_prefix):
            detach(options, planned)
        for line in find_dependents(options):  # the node logs them, where nobody looks now
            typer.echo(f"weft: {line}", err=True)
        return
    _check_static(options)
    if not options.adopt:
        check_devices(options.capture, options.bridge)
    replaces = (options.host, options.port) if options.adopt else None
    with (
        NodeLock(options.control_socket, standby=options.standby, replaces=replaces) as lock,
        offering(options.db_prefix),
    ):
        supervisor = Supervisor(
            control_argv(options),
            router_argv(options),
            lock=lock,
            ready_file=options.ready_file,
            serves_pods=options.kubernetes,
        )
        raise typer.Exit(anyio.run(supervisor.run))


@app.command(help=_CONTROL, cls=LegacyCommand)
@takes(ControlOptions)
def control(options: ControlOptions) -> None:
    """Run the control process."""
    with importing():
        from weftnet.base.address_plan import parse_plan
        from weftnet.cli.commands.ranges import resolve_range
        from weftnet.control.daemon import run
        from weftnet.control.mesh_control import MeshControl

        kind = MeshControl
        if options.kubernetes:  # import early, while the process is on standby
            from weftnet.kube.control import KubeControl

            kind = KubeControl
        elif options.members_kubeconfig is not None:
            from weftnet.kube.outside import OutsideControl

            kind = OutsideControl

    log.setup(options.log_level, options.log_format)
    if _print_only(options):
        return
    for line in variable_warnings(os.environ, in_pod=options.kubernetes):
        logger.warning("%s", line)
    _check_static(options)
    with contextlib.ExitStack() as held:
        if options.kubernetes:
            from weftnet.kube.failures import reporting_failures

            held.enter_context(reporting_failures())
        if options.kubernetes and is_standby():
            from weftnet.kube.preflight import Preflight
            from weftnet.policy.domains.predecessor import following_predecessor

            with following_predecessor(Path(options.db_prefix).parent):
                wait_for_activation(Preflight(options).wait_reason)
        else:
            if is_standby():
                _check_standby(options)
            wait_for_activation()
        if options.static is None:
            given, allowed = options.ipalloc_range, options.allow_overlap or ()
            resolved = resolve_range(
                given,
                options.bridge,
                allowed,
                options.db_prefix,
                in_pod=options.kubernetes,
                plan=parse_plan(options.ipalloc_range6, options.ip_families),
            )
            options = replace(options, ipalloc_range=resolved)
        anyio.run(run, options, kind, backend_options={"use_uvloop": True})


@app.command(help=_ROUTER)
@takes(RouterOptions)
def router(options: RouterOptions) -> None:
    """Replace this process with the router."""
    replace_process(router_argv(options))


def _with_stored(options: LaunchOptions, context: typer.Context) -> LaunchOptions:
    """Return the options of a launch in the foreground, which changes no stored ones."""
    from weftnet.cli.launch.stored import Launch, Stored, notify
    from weftnet.control.password import VARIABLE, forgotten_password, uses_host_keys

    planned = Launch(context, options, Stored())
    file = planned.stored.file
    for message in planned.describe(is_stored=False):
        notify(message)
    os.environ.update({k: v for k, v in file.variables.items() if not os.environ.get(k)})
    found = planned.options()
    password = options.password or found.password
    # older releases have left no record for control to check
    sources = (password, found.password_file, os.environ.get(VARIABLE), found.no_password)
    if file.has_password() and not any(sources) and not uses_host_keys(found):
        raise forgotten_password(in_pod=False)
    return replace(found, password=password)


def _check_standby(options: ControlOptions) -> None:
    """Refuse a forgotten password while the other node still runs; it may have left no record."""
    from weftnet.control.password import check_password, find_password
    from weftnet.kube.running_node import read_report

    password = find_password(options.password_file, os.environ)
    running = None if password.value else anyio.run(read_report, options.http_addr)
    check_password(
        options, password, was_encrypted=running is not None and running.router.encryption
    )


def _print_only(options: ControlOptions) -> bool:
    """Handle --version and --print-peer-name; return whether one of them was given."""
    if options.version:
        print_version()
    elif options.print_peer_name:
        from weftnet.cli.commands.peer_name import peer_name

        typer.echo(peer_name(options))
    return options.version or options.print_peer_name


def _check_static(options: ControlOptions) -> None:
    if options.static is not None and options.peers:
        raise ConfigError(
            "--static: the peers file lists all peers; give no others on the command line"
        )
    if options.static is not None and options.members_kubeconfig is not None:
        raise ConfigError(
            "--static: a node with a peers file has no members; omit --members-kubeconfig"
        )
    if options.static is not None and options.kubernetes:
        raise ConfigError(
            "--static: Kubernetes nodes always use the mesh; omit --static or --kubernetes"
        )


def _check_mtu(options: LaunchOptions) -> None:
    """Refuse an MTU at which the kernel would remove IPv6 from the bridge and its containers."""
    from weftnet.base.address_plan import parse_plan
    from weftnet.base.ip import IPV6_MTU_MIN, Family

    mtu = options.mtu or ""
    if not (mtu.isdecimal() and len(mtu) < 10 and 0 < int(mtu) < IPV6_MTU_MIN):
        return  # 0 means auto, and the router refuses other wrong values
    if Family.IPV6 in parse_plan(options.ipalloc_range6, options.ip_families).families:
        raise OptionError("--mtu", f"{mtu} is too small for IPv6; give {IPV6_MTU_MIN} or more")


def _take_password(options: LaunchOptions) -> None:
    """Move a password from the command line to the environment for the child processes."""
    if options.password is None:
        return
    if options.password_file is not None:
        raise ConfigError(
            "--password: cannot be combined with --password-file; use only one of them"
        )
    os.environ["WEAVE_PASSWORD"] = options.password
    logger.warning("--password shows in the process list; use --password-file")
