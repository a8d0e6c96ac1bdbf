"""The options of a node: of ``weft launch``, ``weft control`` and ``weft router``.

Each option is defined here once. :mod:`weftnet.cli.dataclass_options` derives the commands'
parameters from these fields, and the command lines with which launch starts control and router. The
router parses its options again in its own settings.

Source of truth: docs/protocol/node.md#options.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.log import FORMATS, LEVELS
from weftnet.options import common as opt
from weftnet.options.names import NameOptions

#: Same as in weftnet.mesh and weftnet.ipam, whose imports would slow down the help; tests compare.
DEFAULT_PORT: Final = 6783
CONN_LIMIT: Final = 200
FULL_MESH_LIMIT: Final = 64
DEFAULT_RANGE: Final = "10.32.0.0/12"
FLOOD_LIMIT: Final = 32
PROC: Final = "/proc"


def level_from_environment() -> str:
    """Return the default log level: debug if WEAVE_DEBUG is set to any text, else info."""
    return "debug" if os.environ.get("WEAVE_DEBUG") else "info"


def _no_fastdp(given: bool) -> bool:
    """Add the variable to the flag. ``envvar`` would parse it; Weave Net takes even "0" for yes."""
    return given or bool(os.environ.get("WEAVE_NO_FASTDP"))


def _ip_addresses(text: str) -> str:
    """Check a list with commas or spaces; return it with commas."""
    from ipaddress import ip_address

    try:
        return ",".join(str(ip_address(each)) for each in text.replace(",", " ").split())
    except ValueError as err:
        raise typer.BadParameter(f"{err}; give IP addresses, separated by commas") from err


def _one_of(choices: Sequence[str]) -> Callable[[str], str]:
    def check(value: str) -> str:
        if value not in choices:
            raise typer.BadParameter(f"{value!r} is not one of {', '.join(choices)}")
        return value

    return check


def _offer(choices: Sequence[str]) -> Callable[[], list[str]]:
    """Return a shell completion function that offers ``choices``."""
    return lambda: list(choices)


_common = partial(typer.Option, rich_help_panel=opt.COMMON)
_identity = partial(typer.Option, rich_help_panel=opt.IDENTITY)
_security = partial(typer.Option, rich_help_panel=opt.SECURITY)
_addresses = partial(typer.Option, rich_help_panel=opt.ADDRESSES)
_host = partial(typer.Option, rich_help_panel=opt.HOST)
_policy = partial(typer.Option, rich_help_panel=opt.POLICY)
_data_path = partial(typer.Option, rich_help_panel=opt.DATA_PATH)
_service = partial(typer.Option, rich_help_panel=opt.SERVICE)


# no slots: LaunchOptions could not inherit from two classes that have them
@dataclass(frozen=True, kw_only=True)
class NodeOptions:
    """Options that control and router share."""

    bridge: opt.Bridge = "weave"
    host: Annotated[
        str,
        _data_path(
            "--host",
            metavar="IP",
            show_default="all",
            help="Local IP address to listen on for peers, who then need its family. 0.0.0.0 is "
            "all of IPv4.",
        ),
    ] = ""
    port: Annotated[
        int,
        _data_path(
            "--port",
            envvar="WEAVE_PORT",
            min=1,
            max=65534,
            help="TCP and UDP port for peers. The fast path uses the next UDP port.",
        ),
    ] = DEFAULT_PORT
    adopt: Annotated[
        bool,
        _common(
            "--adopt",
            help="Take over from a stopped Weave Net router. Its bridge port and firewall rules "
            "are replaced; the bridge, containers and addresses stay, and its state file is "
            "imported. If neither bridge nor state file has a peer name, it is derived from "
            "the machine-id, as in Weave Net.",
        ),
    ] = False
    control_socket: opt.ControlSocket = opt.DEFAULT_CONTROL_SOCKET
    log_level: Annotated[
        str,
        _service(
            "--log-level",
            metavar="|".join(LEVELS),
            callback=_one_of(LEVELS),
            autocompletion=_offer(LEVELS),
            default_factory=level_from_environment,
            show_default="info, or debug if WEAVE_DEBUG is set",
            help="Lowest severity to log.",
        ),
    ]
    log_format: Annotated[
        str,
        _service(
            "--log-format",
            metavar="|".join(FORMATS),
            callback=_one_of(FORMATS),
            autocompletion=_offer(FORMATS),
            help="Log format: key=value lines or JSON.",
        ),
    ] = "kv"


@dataclass(frozen=True, kw_only=True)
class RouterOptions(NodeOptions):
    """The router's options, as text: the router has its own defaults and checks."""

    mtu: Annotated[
        str | None,
        _data_path(
            "--mtu",
            envvar="WEAVE_MTU",
            show_default="auto",
            metavar="BYTES|auto",
            help="MTU of the overlay; auto derives it from the underlay's MTU.",
        ),
    ] = None
    capture: Annotated[
        str | None,
        _data_path(
            "--capture",
            show_default="tap",
            metavar="tap|packet",
            autocompletion=_offer(["tap", "packet"]),
            help="How the router captures frames from the bridge: by a TAP port or a packet "
            "socket.",
        ),
    ] = None
    loops: Annotated[
        str | None,
        _data_path(
            "--loops",
            show_default="auto",
            metavar="auto|one|two|none",
            autocompletion=_offer(["auto", "one", "two", "none"]),
            help="Forwarding threads: one for both directions (lower latency) or two (higher "
            "throughput). With none, the anyio pipeline forwards every frame, without the "
            "fast path; this is slower.",
        ),
    ] = None
    bufsz: Annotated[
        str | None,
        _data_path(
            "--bufsz",
            metavar="MB",
            show_default="8",
            help="Size of the socket and capture buffers.",
        ),
    ] = None
    no_flow_cache: Annotated[
        bool,
        _data_path(
            "--no-flow-cache",
            envvar="WEFT_NO_FLOW_CACHE",
            help="Turn off the flow cache; every packet passes the bridge and the packet filter.",
        ),
    ] = False
    pkt_debug: Annotated[
        bool,
        _data_path(
            "--pkt-debug",
            help="Log each frame with its peer, at most 500 per second. Slows down forwarding.",
        ),
    ] = False


@dataclass(frozen=True, kw_only=True)
class ControlOptions(NodeOptions, NameOptions):
    """The options of control; with ``static``, a peers file, most of them do not apply."""

    peers: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST[:PORT]]...",
            show_default=False,
            help="Peers to connect to. One is enough; the others are discovered.",
        ),
    ] = None
    static: Annotated[
        Path | None,
        _identity(
            "--static",
            metavar="FILE",
            help="Read a fixed list of peers from this file instead of joining a mesh. The file "
            "must be the same on every host.",
        ),
    ] = None
    name: Annotated[
        str | None,
        _identity(
            "--name",
            metavar="NAME",
            show_default="the bridge's MAC, else the stored name, else random; see --adopt",
            help="Peer name of this node, such as ce:01:00:00:00:01. It must be unique in the "
            "network.",
        ),
    ] = None
    nickname: Annotated[
        str,
        _identity(
            "--nickname",
            metavar="NICK",
            default_factory=socket.gethostname,
            show_default="host name",
            help="Name of this node in listings. With --static it also selects the node's entry "
            "in the peers file.",
        ),
    ]
    resume: Annotated[
        bool,
        _identity(
            "--resume",
            help="Reconnect to the peers of the previous run. Give no peers with this option.",
        ),
    ] = False
    no_discovery: Annotated[
        bool,
        _identity(
            "--no-discovery",
            help="Connect only to the given peers, not to others learned from them. This also "
            "turns direct paths and the thin mesh off.",
        ),
    ] = False
    no_direct_paths: Annotated[
        bool,
        _identity(
            "--no-direct-paths",
            help="Always relay frames for peers that this node has no connection to. This also "
            "turns the thin mesh off.",
        ),
    ] = False
    full_mesh_limit: Annotated[
        int,
        _identity(
            "--full-mesh-limit",
            min=0,
            metavar="N",
            help="In a network of more than N peers, connect only to about eight of them; 0 to "
            "always connect to all.",
        ),
    ] = FULL_MESH_LIMIT
    conn_limit: Annotated[
        int,
        _identity(
            "--conn-limit",
            min=0,
            metavar="N",
            help="Maximum number of connections to peers; 0 for no limit.",
        ),
    ] = CONN_LIMIT
    adopt_db: Annotated[
        str | None,
        _identity(
            "--adopt-db",
            metavar="FILE",
            show_default="Weave Net's default path",
            help="With --adopt: Weave Net's state file, weavedata.db or weave-netdata.db.",
        ),
    ] = None
    kubernetes: Annotated[
        bool,
        _identity(
            "--kubernetes",
            help="Run in a pod of a Kubernetes cluster. weft kube-node sets this option.",
        ),
    ] = False
    version: Annotated[bool, _service("--version", help="Print the version and exit.")] = False
    print_peer_name: Annotated[
        bool,
        _identity(
            "--print-peer-name",
            help="Print the peer name that this node has or would get, and exit.",
        ),
    ] = False
    password_file: Annotated[
        Path | None,
        _common(
            "--password-file",
            metavar="FILE",
            help="Encrypt traffic with the password in this one-line file, which all nodes must "
            "share. Generate it with 'openssl rand -base64 32'. "
            "Alternatives: WEAVE_PASSWORD, or the systemd credential weave-password.",
        ),
    ] = None
    no_password: Annotated[
        bool,
        _security(
            "--no-password",
            envvar="WEFT_NO_PASSWORD",
            help="Turn encryption off. A node that has had a password needs this once to start "
            "without one.",
        ),
    ] = False
    old_password_file: Annotated[
        Path | None,
        _security(
            "--old-password-file",
            metavar="FILE",
            help="During a password change, also accept the previous password from this file.",
        ),
    ] = None
    trusted_subnets: Annotated[
        str,
        _security(
            "--trusted-subnets",
            metavar="CIDR,...",
            show_default="none",
            help="Do not encrypt data traffic to peers in these subnets, if they also trust this "
            "node.",
        ),
    ] = ""
    min_protocol_version: Annotated[
        int | None,
        _data_path(
            "--min-protocol-version",
            metavar="1|2",
            min=1,
            max=2,
            show_default="1, or 2 with a password",
            help="Lowest mesh protocol version to accept. Weave Net has used 2 since release "
            "1.2. Version 1 does not encrypt the handshake.",
        ),
    ] = None
    no_fastdp: Annotated[
        bool,
        _data_path(
            "--no-fastdp",
            callback=_no_fastdp,
            help="Turn off the kernel fast path (VXLAN); the router forwards every frame itself. "
            "WEAVE_NO_FASTDP with any value does the same.",
        ),
    ] = False
    flood_limit: Annotated[
        int,
        _data_path(
            "--flood-limit",
            min=0,
            metavar="N",
            help="In a network of more than N peers, send ARP requests, neighbour solicitations "
            "and multicast only to the hosts concerned; 0 to always flood them.",
        ),
    ] = FLOOD_LIMIT
    no_multicast_snooping: Annotated[
        bool,
        _data_path(
            "--no-multicast-snooping",
            help="Flood this node's multicast, and receive every group, also above --flood-limit.",
        ),
    ] = False
    ipalloc_range: Annotated[
        str | None,
        _common(
            "--ipalloc-range",
            metavar="CIDR",
            show_default=DEFAULT_RANGE,
            help="Range from which containers get their addresses. It must be the same on every "
            'host; "" turns allocation off.',
        ),
    ] = None
    ipalloc_range6: Annotated[
        str,
        _addresses(
            "--ipalloc-range6",
            metavar="PREFIX",
            show_default="none",
            help="IPv6 prefix, /96 or shorter, from which containers get addresses too. It must be "
            "the same on every host.",
        ),
    ] = ""
    ip_families: Annotated[
        str,
        _addresses(
            "--ip-families",
            metavar="ipv4|ipv6|both",
            show_default="both with --ipalloc-range6, else ipv4",
            autocompletion=_offer(["ipv4", "ipv6", "both"]),
            help="Families of the addresses that new containers get.",
        ),
    ] = ""
    allow_overlap: Annotated[
        list[str] | None,
        _addresses(
            "--allow-overlap",
            metavar="CIDR",
            show_default="none",
            help="Host route that may overlap the address range. Repeatable.",
        ),
    ] = None
    ipalloc_default_subnet: Annotated[
        str,
        _addresses(
            "--ipalloc-default-subnet",
            metavar="CIDR",
            show_default="the whole range",
            help="Subnet for containers that do not request a specific one.",
        ),
    ] = ""
    ipalloc_init: Annotated[
        str,
        _addresses(
            "--ipalloc-init",
            metavar="consensus[=N]|seed=NAME,...|observer",
            show_default="consensus",
            help="How the address ring is initialised: by consensus (of N nodes, including this "
            "one), by a seed list of peer names, or by other nodes (observer).",
        ),
    ] = ""
    no_masq_local: Annotated[
        bool,
        _host(
            "--no-masq-local",
            help="Preserve the source address of traffic to containers on this host.",
        ),
    ] = False
    expect_npc: Annotated[
        bool,
        _host(
            "--expect-npc",
            help="Leave network policy to an external controller, such as weave-npc.",
        ),
    ] = False
    policy_audit: Annotated[
        bool,
        _policy(
            "--policy-audit",
            help="Count and log the connections that network policies deny, and let them pass. "
            "A namespace's label weft/policy overrides this.",
        ),
    ] = False
    policy_own_node: Annotated[
        bool,
        _policy(
            "--policy-own-node",
            help="Apply a pod's egress rules to its connections to its own node, too.",
        ),
    ] = False
    policy_end_connections: Annotated[
        bool,
        _policy(
            "--policy-end-connections",
            help="End established connections when network policies no longer allow them.",
        ),
    ] = False
    policy_resolvers: Annotated[
        str,
        _policy(
            "--policy-resolvers",
            metavar="IP,...",
            show_default="none",
            callback=_ip_addresses,
            help="DNS servers besides the cluster's whose responses count for rules with "
            "domainNames.",
        ),
    ] = ""
    docker_bridge: Annotated[
        str,
        _host(
            "--docker-bridge",
            metavar="NAME",
            envvar="DOCKER_BRIDGE",
            show_default="none",
            help="Another bridge on this host, whose containers are blocked from the node's ports.",
        ),
    ] = ""
    no_docker_plugin: Annotated[
        bool,
        _host(
            "--no-docker-plugin",
            envvar="WEFT_NO_DOCKER_PLUGIN",
            help="Do not serve Docker as a network driver, and do not create its network weave.",
        ),
    ] = False
    allow_pods_to_router: Annotated[
        bool,
        _host(
            "--allow-pods-to-router",
            help="Let containers on this host reach the node's peer and API ports.",
        ),
    ] = False
    no_packet_filter: Annotated[
        bool,
        _host(
            "--no-packet-filter",
            help="Do not change the host's firewall. You must then set up masquerading, "
            "forwarding and the protection of the node's ports yourself.",
        ),
    ] = False
    port_security: Annotated[
        bool,
        _host(
            "--port-security",
            help="Let containers send only from their own MAC and IP addresses. Not for "
            "containers that share an address or act as a bridge.",
        ),
    ] = False
    legacy_veth_names: Annotated[
        bool,
        _host(
            "--legacy-veth-names",
            help="Name host-side veth interfaces after the first 7 characters of the container "
            "ID, as old scripts expect. These 7 must then be unique.",
        ),
    ] = False
    proc_path: Annotated[
        str,
        _host(
            "--proc-path",
            metavar="PATH",
            help="In a container: mount point of the host's /proc, for containers given by PID.",
        ),
    ] = PROC
    host_root: opt.HostRoot = ""
    db_prefix: opt.DbPrefix = opt.DEFAULT_PREFIX
    http_addr: opt.HttpListenAddr = opt.DEFAULT_HTTP_ADDR
    http_group: Annotated[
        str,
        _service(
            "--http-group",
            metavar="GROUP",
            show_default="none",
            help="Group whose members may control the node, as root may. Other local users may "
            "only read its status over TCP.",
        ),
    ] = ""
    status_addr: Annotated[
        str,
        _service(
            "--status-addr",
            metavar="PATH|IP:PORT,...",
            envvar="WEAVE_STATUS_ADDR",
            show_default="none",
            help="Also serve status, report and metrics here, read-only.",
        ),
    ] = ""
    metrics_addr: Annotated[
        str,
        _service(
            "--metrics-addr",
            metavar="PATH|IP:PORT,...",
            show_default="none",
            help="Also serve metrics here, and nothing else.",
        ),
    ] = ""


@dataclass(frozen=True, kw_only=True)
class LaunchOptions(RouterOptions, ControlOptions):
    """The options of both processes, and those of ``weft launch`` itself.

    The password is an option of launch alone, since it must not appear in the others' command
    lines.
    """

    password: Annotated[
        str | None,
        _security(
            "--password",
            metavar="TEXT",
            help="The password itself, for old scripts. It shows in the process list, so prefer "
            "--password-file.",
        ),
    ] = None
    detach: Annotated[
        bool,
        _common(
            "--detach",
            "-d",
            help="Run in the background, and return when the node is ready. If weft.service is "
            "installed, the node also starts at every boot.",
        ),
    ] = False
    no_stored_options: Annotated[
        bool,
        _service(
            "--no-stored-options",
            help="Do not use the options and peers that --detach has stored. With --detach, they "
            "are removed.",
        ),
    ] = False
    standby: Annotated[
        bool,
        _service(
            "--standby",
            help="If a node already runs on this host, wait, and take over without interrupting "
            "traffic when it stops.",
        ),
    ] = False
    ready_file: Annotated[
        Path | None,
        _service(
            "--ready-file",
            metavar="PATH",
            show_default="none",
            help="Keep an empty file at this path while the node is ready or on standby. With "
            "--kubernetes, PATH.reason says why it is missing.",
        ),
    ] = None
