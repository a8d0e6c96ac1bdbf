"""Declares the defaults and options that a node shares with other commands and the CNI plugin.

They are kept out of :mod:`weftnet.options.node`, whose import would slow down short commands.
"""

from pathlib import Path
from typing import Final, Literal, get_args

from weftnet.options.declaration import Option, Panel

DEFAULT_BRIDGE: Final = "weave"
DEFAULT_PORT: Final = 6783
DEFAULT_RANGE: Final = "10.32.0.0/12"
DEFAULT_DOMAIN: Final = "weave.local."
DEFAULT_CONTROL_SOCKET: Final = Path("/run/weave/router.sock")
DEFAULT_HTTP_PORT: Final = 6784
DEFAULT_HTTP_ADDR: Final = f"/run/weave/weave.sock,127.0.0.1:{DEFAULT_HTTP_PORT}"
DEFAULT_PREFIX: Final = "/var/lib/weave/weft-"
PROC: Final = "/proc"
#: The choices of ``weft demo --topology``. :mod:`weftnet.lab` builds these topologies.
Topology = Literal["mesh", "line", "ring"]
TOPOLOGIES: Final[tuple[Topology, ...]] = get_args(Topology)


def _bridge_name(name: str) -> str:
    from weftnet.linux.interface_names import check_ifname

    return check_ifname(name)


BRIDGE: Final = Option(
    "--weave-bridge",
    DEFAULT_BRIDGE,
    "Bridge that containers attach to; created if missing.",
    Panel.DATA_PATH,
    metavar="NAME",
    check=_bridge_name,
)
DB_PREFIX: Final = Option(
    "--db-prefix",
    DEFAULT_PREFIX,
    "Path prefix of the node's state file and keys; the state file's name adds data.db.",
    metavar="PATH",
    pod_term="the volume state",
)
HOST_ROOT: Final = Option(
    "--host-root",
    "",
    "In a container: mount point of the host's root file system. Paths in other options then "
    "refer to the host, and its machine-id and CNI files are used.",
    Panel.INTERNAL,
    metavar="PATH",
    envvar="HOST_ROOT",
)
CONTROL_SOCKET: Final = Option(
    "--control-socket",
    DEFAULT_CONTROL_SOCKET,
    "Unix socket between the control and router processes.",
    Panel.INTERNAL,
    metavar="PATH",
    readable=False,  # otherwise a forgotten sudo would be reported as an invalid option
)
HTTP_ADDR: Final = Option(
    "--http-addr",
    DEFAULT_HTTP_ADDR,
    'Where the HTTP API listens: paths of Unix sockets, and IP:PORT; "" for none. The default TCP '
    "address only reads. At an IP:PORT that you give, everybody who can connect may change the "
    "node, unless you append :ro.",
    metavar="PATH|IP:PORT,...",
    envvar="WEAVE_HTTP_ADDR",
)
