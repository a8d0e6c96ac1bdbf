"""Implements ``weft control`` and ``router``, which run one process each, and ``host-init``."""

from __future__ import annotations

import typer

from weftnet.base import log
from weftnet.cli.commands.launch import LegacyCommand, print_only
from weftnet.cli.launch import split_units
from weftnet.cli.launch.arguments import explicit
from weftnet.cli.launch.control import run_control, with_shared
from weftnet.cli.launch.host_checks import check_kernel, check_take_over
from weftnet.cli.options import takes
from weftnet.cli.processes import replace_process, router_argv, with_named_addresses
from weftnet.cli.terminal import notify
from weftnet.linux.settings import neighbours
from weftnet.options.node import ControlOptions, RouterOptions

app = typer.Typer()

_CONTROL = """
Run only the control process: mesh, IPAM, DNS and HTTP API. weft launch starts it for you, and takes
the same options.

Examples:
  weft control 192.0.2.10 --password-file /etc/weft/password
  weft control --static peers.toml --nickname host1
"""

_ROUTER = """
Run only the router process, which forwards frames. It gets its configuration from the control
process. weft launch starts it for you, and takes the same options.

Examples:
  weft router
  weft router --weave-bridge weave --mtu 1400
"""

_HOST_INIT = """
Raise the limits of the neighbour tables, if they have the kernel's defaults. The package and
install.sh run this after an installation. The host's node does the same whenever it starts.

Examples:
  weft host-init
"""


@app.command(help=_CONTROL, cls=LegacyCommand)
@takes(ControlOptions)
def control(options: ControlOptions, context: typer.Context) -> None:
    """Run the control process."""
    log.setup(options.log_level, options.log_format)
    if not print_only(options):
        check_kernel()
        check_take_over(options)
        # Treat the port as set by the user, so that the port of the host's inviter does not replace
        # it (see weftnet.options.shared). The router runs separately, and would keep its
        # own port.
        options = with_shared(options, explicit(context) | {"port"})
        run_control(with_named_addresses(options, explicit(context)))


@app.command(help=_ROUTER)
@takes(RouterOptions)
def router(options: RouterOptions) -> None:
    """Replace this process with the router."""
    check_kernel()
    replace_process(router_argv(options))


@app.command("host-init", help=_HOST_INIT)
def host_init() -> None:
    """Raise the limits of the neighbour tables."""
    done, failed = neighbours.raise_limits()
    for line in (*done, *failed):
        notify(line)
    split_units.enable_successor()  # policy-rc.d may keep the package from running weft reload
