"""Options that several commands share, spelled as in Weave Net where it has them.

The options of a node are in :mod:`weftnet.options.node`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError

DEFAULT_CONTROL_SOCKET: Final = Path("/run/weave/router.sock")
DEFAULT_HTTP_ADDR: Final = "/run/weave/weave.sock,127.0.0.1:6784"
#: Same as in weftnet.state.store, whose import would slow down short commands; a test compares.
DEFAULT_PREFIX: Final = "/var/lib/weave/weft-"

COMMON: Final = "Common options"
IDENTITY: Final = "Peers and identity"
SECURITY: Final = "Encryption"
ADDRESSES: Final = "IP address management"
NAMES: Final = "DNS"
HOST: Final = "Host and firewall"
POLICY: Final = "Network policy, on Kubernetes"
DATA_PATH: Final = "Data path"
SERVICE: Final = "Service"
#: All panels, in the order in which the help shows them.
PANELS: Final = (COMMON, IDENTITY, SECURITY, ADDRESSES, NAMES, HOST, POLICY, DATA_PATH, SERVICE)


def _bridge_name(name: str) -> str:
    from weftnet.linux.interface_names import check_ifname

    try:
        return check_ifname(name)
    except ConfigError as err:
        raise typer.BadParameter(str(err)) from err


DbPrefix = Annotated[
    str,
    typer.Option(
        "--db-prefix",
        metavar="PATH",
        help="Path prefix of the state file; data.db is appended.",
        rich_help_panel=SERVICE,
    ),
]
Bridge = Annotated[
    str,
    typer.Option(
        "--weave-bridge",
        metavar="NAME",
        help="Bridge that containers attach to; created if missing.",
        rich_help_panel=DATA_PATH,
        callback=_bridge_name,
    ),
]
#: The same option for commands that can look up the node's bridge.
NodeBridge = Annotated[
    str | None,
    typer.Option(
        "--weave-bridge",
        metavar="NAME",
        show_default="the node's",
        help="Bridge that containers attach to.",
        rich_help_panel=SERVICE,
        callback=lambda name: None if name is None else _bridge_name(name),
    ),
]
HostRoot = Annotated[
    str,
    typer.Option(
        "--host-root",
        metavar="PATH",
        envvar="HOST_ROOT",
        show_default="none",
        help="In a container: mount point of the host's root file system. Paths in other "
        "options then refer to the host, and its machine-id and CNI files are used.",
        rich_help_panel=HOST,
    ),
]
ControlSocket = Annotated[
    Path,
    typer.Option(
        "--control-socket",
        metavar="PATH",
        readable=False,  # or a forgotten sudo is reported as a wrong option
        help="Unix socket between the control and router processes.",
        rich_help_panel=SERVICE,
    ),
]
HttpAddr = Annotated[
    str,
    typer.Option(
        "--http-addr",
        metavar="PATH|IP:PORT,...",
        envvar="WEAVE_HTTP_ADDR",
        help="Where to reach the node.",
        rich_help_panel=SERVICE,
    ),
]
#: The same option for the node itself.
HttpListenAddr = Annotated[
    str,
    typer.Option(
        "--http-addr",
        metavar="PATH|IP:PORT,...",
        envvar="WEAVE_HTTP_ADDR",
        help='Where the HTTP API listens: paths of Unix sockets, and IP:PORT; "" for none.',
        rich_help_panel=SERVICE,
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
