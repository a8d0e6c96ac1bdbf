"""Declares the options of ``weft launch``, ``weft control`` and ``weft router``.

Each field declares one option: its name, default and help text, then further attributes of
:class:`~weftnet.options.declaration.Option`. After a change, run ``make reference``.

Each class is the group of options that one subsystem takes. The class of a process inherits from
several groups, so no group can have ``__slots__``. Under each heading (panel), the help lists a
class's own fields first, then the fields of its last base class. ``weft launch --help`` lists only
the common options, each with the first sentence of its help text.

Ref: docs/reference/commands.md#weft-launch.
"""

import socket
from collections.abc import Callable
from dataclasses import field
from functools import partial
from ipaddress import IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.log import FORMATS, LEVELS
from weftnet.options import common
from weftnet.options.common import DEFAULT_DOMAIN, DEFAULT_PORT, DEFAULT_RANGE, PROC
from weftnet.options.declaration import POSITIONAL, Chart, Option, Panel
from weftnet.options.groups import group

#: The value of ``--loops`` with which the anyio pipeline forwards every frame.
NO_THREADS: Final = "none"
WORKERS_MAX: Final = 64
MTU_AUTO: Final = 0
_MTU_MIN: Final = 576
#: The largest length that a record in a datagram and the TAP allow. Containers may still set an MTU
#: of 65535.
_MTU_MAX: Final = 65535

_MTU_SCHEMA: Final = {"anyOf": [{"const": MTU_AUTO}, {"minimum": _MTU_MIN, "maximum": _MTU_MAX}]}
_IP_SCHEMA: Final = {"anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]}
_OCTET: Final = "(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])"
_RANGE: Final = rf"^(({_OCTET}\.){{3}}{_OCTET}/([1-9]|[12][0-9]|30))?$"
_RANGE6: Final = "^([0-9A-Fa-f]{1,4}:[0-9A-Fa-f:]*:[0-9A-Fa-f]{0,4}/([1-9]|[1-8][0-9]|9[0-6]))?$"


def _listed(parse: Callable[[str], object], what: str, text: str) -> str:
    """Check items that commas or spaces separate, and return them joined by commas, each once."""
    try:
        return ",".join(dict.fromkeys(str(parse(each)) for each in text.replace(",", " ").split()))
    except ValueError as err:
        raise ConfigError(f"{err}; give {what}, separated by commas") from err


def _field(option: Option) -> Any:
    if callable(option.default):
        return field(default_factory=option.default, metadata={Option: option})
    return field(default=option.default, metadata={Option: option})


def _declare(panel: Panel, name: str, default: object, text: str, **attributes: Any) -> Any:
    return _field(Option(name, default, text, panel, **attributes))


_common = partial(_declare, Panel.COMMON)
_identity = partial(_declare, Panel.IDENTITY)
_security = partial(_declare, Panel.SECURITY)
_addresses = partial(_declare, Panel.ADDRESSES)
_names = partial(_declare, Panel.NAMES)
_host = partial(_declare, Panel.HOST)
_policy = partial(_declare, Panel.POLICY)
_data_path = partial(_declare, Panel.DATA_PATH)
_service = partial(_declare, Panel.SERVICE)
_internal = partial(_declare, Panel.INTERNAL)


@group
class NodeOptions:
    """The options that control and router share."""

    bridge: str = _field(common.BRIDGE)
    host: str = _data_path(
        "--host",
        "",
        "Local IP address to listen on for peers. Peers must then connect over the same IP "
        "family. 0.0.0.0 means all IPv4 addresses.",
        metavar="IP",
        show_default="all",
    )
    port: int = _data_path(
        "--port",
        DEFAULT_PORT,
        "TCP and UDP port for peers. The fast path uses the next UDP port.",
        metavar="PORT",
        min=1,
        max=65534,
        envvar="WEAVE_PORT",
    )
    adopt: bool = _common(
        "--adopt",
        False,
        "Take over from a stopped Weave Net router. Its bridge port and firewall rules are "
        "replaced, and its state file is imported. The bridge, containers and addresses stay. If "
        "neither the bridge nor the state file gives a peer name, the name is derived from the "
        "machine-id, as in Weave Net.",
    )
    control_socket: Path = _field(common.CONTROL_SOCKET)
    log_level: str = _service(
        "--log-level",
        "info",
        "Lowest severity to log.",
        show_default="info, or debug if WEAVE_DEBUG is set",
        choices=LEVELS,
        if_set=("WEAVE_DEBUG", "debug"),
    )
    log_format: str = _service(
        "--log-format", "kv", "Log format: key=value lines or JSON.", choices=FORMATS
    )


def parse_host(text: str) -> str:
    """Parse ``--host``. Return the address in canonical form, or "" for all addresses.

    Raises:
        OptionError: the text is not an IP address that peers could reach.
    """
    try:
        address = ip_address(text or "::")
    except ValueError:
        raise OptionError("--host", f'"{text}" is not an IP address') from None
    if isinstance(address, IPv6Address):
        if address.is_link_local or address.scope_id:
            raise OptionError(
                "--host", f"{text} is valid on one link only; give a routable address"
            )
        address = address.ipv4_mapped or address
    return text and str(address)


@group
class RouterOptions(NodeOptions):
    """The router's options. Its other settings come from control."""

    mtu: str | None = _data_path(
        "--mtu",
        None,
        "MTU of the overlay; auto derives it from the underlay's MTU.",
        metavar="BYTES|auto",
        show_default="auto",
        envvar="WEAVE_MTU",
        chart=Chart(
            "mtu",
            "The pods' MTU. With 0 it is derived from the hosts' interfaces.",
            _MTU_SCHEMA,
            unset=0,
        ),
    )
    capture: str = _internal(
        "--capture",
        "tap",
        "How the router captures frames from the bridge: by a TAP port or a packet socket.",
        choices=("tap", "packet"),
    )
    loops: str = _internal(
        "--loops",
        "auto",
        "Number of the router's worker threads: as many as --workers allows (auto), or at most "
        "one or two. With none, the workers and the fast path are off, and the router's slower "
        "Python pipeline forwards every frame.",
        choices=("auto", "one", "two", NO_THREADS),
    )
    workers: int = _data_path(
        "--workers",
        0,
        "Maximum number of threads that forward and encrypt frames. They start on demand.",
        metavar="N",
        min=0,
        max=WORKERS_MAX,
        show_default="one for each CPU, within the cgroup's CPU limit",
        envvar="WEFT_WORKERS",
        chart=Chart(
            "workers",
            "The most threads that forward and encrypt frames. With 0, one for each CPU, within "
            "the container's CPU limit.",
            unset=0,
        ),
    )
    bufsz: int = _data_path(
        "--bufsz",
        8,
        "Size of each socket buffer, and the total size of the router's packet queues.",
        metavar="MB",
        min=1,
        max=1024,
    )
    no_flow_cache: bool = _data_path(
        "--no-flow-cache",
        False,
        "Turn off the flow cache; every packet passes the bridge and the packet filter.",
        envvar="WEFT_NO_FLOW_CACHE",
        chart=Chart(
            "flowCache",
            "Whether established flows may bypass the bridge and the packet filter.",
            inverted=True,
        ),
    )
    pkt_debug: bool = _data_path(
        "--pkt-debug",
        False,
        "Log each frame with its peer, at most 500 per second. Slows down forwarding.",
    )

    @property
    def buffer_bytes(self) -> int:
        """The size of each socket buffer, in bytes."""
        return self.bufsz * 1024 * 1024

    def parse_mtu(self) -> int:
        """Return the MTU in bytes, or MTU_AUTO. Raises OptionError if it is invalid."""
        if self.mtu is None or self.mtu in ("auto", "0"):
            return MTU_AUTO
        if not self.mtu.isascii() or not self.mtu.isdigit():
            raise OptionError("--mtu", f'"{self.mtu}" is neither a number nor "auto"')
        if not _MTU_MIN <= (mtu := int(self.mtu)) <= _MTU_MAX:
            raise OptionError("--mtu", f"{mtu} is not between {_MTU_MIN} and {_MTU_MAX}")
        return mtu


@group
class PeerOptions:
    """The node's names, and the peers that it connects to."""

    peers: list[str] | None = _identity(
        POSITIONAL,
        None,
        "Peers to connect to; with a token, none is needed.",
        metavar="[HOST[:PORT]]...",
    )
    static: Path | None = _identity(
        "--static",
        None,
        "Take this node's name and its peers from this file, which is the same on every host, and "
        "admit no other address. This implies --no-discovery.",
        metavar="FILE",
    )
    name: str | None = _identity(
        "--name",
        None,
        "Peer name of this node, such as ce:01:00:00:00:01. It must be unique in the network.",
        metavar="NAME",
        show_default="the bridge's MAC, else the stored name, else random; see --adopt",
    )
    nickname: str = _common(
        "--nickname",
        socket.gethostname,
        "Name of this node in listings. With --static it also selects the node's entry in the "
        "peers file.",
        metavar="NICK",
        show_default="host name",
        pod="NODE_NAME",
        pod_show_default="`HOSTNAME`, else the host name",
    )
    resume: bool = _identity(
        "--resume",
        False,
        "Reconnect to the peers of the previous run. Give no peers with this option.",
    )
    no_discovery: bool = _identity(
        "--no-discovery",
        False,
        "Connect only to the given peers, not to others learned from them. This "
        "implies --no-direct-paths.",
    )
    no_direct_paths: bool = _identity(
        "--no-direct-paths",
        False,
        "Open no direct UDP paths to peers that this node has no connection to; always relay "
        "their frames. --full-mesh-limit then has no effect.",
    )
    no_tcp_fallback: bool = _identity(
        "--no-tcp-fallback",
        False,
        "Never send or accept frames over TCP. A peer is then unreachable unless UDP reaches it, "
        "directly or through a relay.",
    )


@group
class MeshSettings:
    """The options that the mesh's core reads. They become part of its ``MeshOptions``."""

    full_mesh_limit: int = _identity(
        "--full-mesh-limit",
        64,
        "In a network of more than N peers, connect only to about eight of them (a thin mesh). "
        "With 0, always connect to all.",
        metavar="N",
        min=0,
        pod="FULL_MESH_LIMIT",
    )
    conn_limit: int = _identity(
        "--conn-limit",
        200,
        "Maximum number of connections to peers; 0 for no limit.",
        metavar="N",
        min=0,
        pod="CONN_LIMIT",
    )


@group
class MembershipOptions(MeshSettings, PeerOptions, NodeOptions):
    """The options with which a node joins a mesh."""

    adopt_db: str | None = _identity(
        "--adopt-db",
        None,
        "With --adopt: Weave Net's state file, weavedata.db or weave-netdata.db.",
        metavar="FILE",
        show_default="Weave Net's default path",
    )
    kubernetes: bool = _internal(
        "--kubernetes",
        False,
        "Run in a pod of a Kubernetes cluster. weft kube-node sets this option.",
    )
    version: bool = _service("--version", False, "Print the version and exit.")
    print_peer_name: bool = _internal(
        "--print-peer-name", False, "Print the peer name that this node has or would get, and exit."
    )
    password_file: Path | None = _common(
        "--password-file",
        None,
        "Encrypt with a shared password, as Weave Net does. The file has one line, the same on all "
        "hosts; generate it with 'openssl rand -base64 32'. Alternatives: WEAVE_PASSWORD, or the "
        "systemd credential weave-password.",
        metavar="FILE",
        pod_term="the Secret weave-passwd",
    )
    no_password: bool = _security(
        "--no-password",
        False,
        "Run unencrypted, unless the node has host keys; anybody who reaches the port can then "
        "join. The node remembers this choice, so give the option once.",
        envvar="WEFT_NO_PASSWORD",
        pod_term="WEFT_NO_PASSWORD",
        chart=Chart(
            "encryption.disabled",
            "Run unencrypted, on the kernel's fast path. A cluster that has a password or host "
            "keys gives them up.",
        ),
    )
    no_host_keys: bool = _security(
        "--no-host-keys",
        False,
        "Delete this host's key and member list, and connect only by the password. Use it after "
        "weft admin unlock, to return from host keys to a password.",
    )
    members_kubeconfig: Path | None = _security(
        "--members-kubeconfig",
        None,
        "On a host outside a Kubernetes cluster with host keys: read the cluster's members with "
        "this kubeconfig.",
        metavar="FILE",
    )
    host_keys: bool = _security(
        "--host-keys",
        False,
        "With --kubernetes: change a running cluster to host keys, which a new cluster has by "
        "default. They stay until --no-password or a password replaces them. Outside Kubernetes, "
        "weft invite turns host keys on.",
        pod="WEFT_HOST_KEYS",
        pod_term="WEFT_HOST_KEYS",
        chart=Chart(
            "encryption.hostKeys",
            "Change a running cluster to host keys, which a new cluster has by default. Setting "
            "this back to false does not turn them off.",
        ),
    )
    old_password_file: Path | None = _security(
        "--old-password-file",
        None,
        "During a password change, also accept the previous password from this file.",
        metavar="FILE",
        pod_term="the key weave-passwd-old of the Secret weave-passwd",
    )
    trusted_subnets: str = _security(
        "--trusted-subnets",
        "",
        "Do not encrypt data traffic to peers in these subnets, if they also trust this node.",
        metavar="CIDR,...",
    )
    no_fastdp: bool = _data_path(
        "--no-fastdp",
        False,
        "Turn off the kernel fast path (VXLAN); the router forwards every frame itself. "
        "WEAVE_NO_FASTDP with any value does the same.",
        if_set=("WEAVE_NO_FASTDP", True),
    )


@group
class IpamOptions:
    """The options of address allocation."""

    ipalloc_range: str | None = _common(
        "--ipalloc-range",
        None,
        'Range from which containers get their addresses. It must be the same on every host; "" '
        "turns allocation off.",
        metavar="CIDR",
        show_default=DEFAULT_RANGE,
        pod="IPALLOC_RANGE",
        chart=Chart(
            "range",
            f"The pods' address range, by default {DEFAULT_RANGE}. kube-proxy's clusterCIDR must "
            "be the same.",
            {"pattern": _RANGE},
        ),
    )
    ipalloc_range6: str = _common(
        "--ipalloc-range6",
        "",
        "IPv6 prefix from which containers get addresses too. It must be /96 or shorter, and the "
        "same on every host.",
        metavar="PREFIX",
        pod="IPALLOC_RANGE6",
        chart=Chart(
            "range6",
            "The pods' IPv6 prefix, such as fd00:32::/56. It must be /96 or shorter. Add it to "
            "kube-proxy's clusterCIDR.",
            {"pattern": _RANGE6},
        ),
    )
    ip_families: str = _addresses(
        "--ip-families",
        "",
        "Families of the addresses that new containers get.",
        show_default="both with --ipalloc-range6, else ipv4",
        choices=("ipv4", "ipv6", "both"),
        check=str,  # accept any text here; parse_plan checks it together with the prefix
        pod="IP_FAMILIES",
        chart=Chart(
            "ipFamilies",
            "The IP families of the pods' addresses: ipv4, ipv6 or both. The default is both if "
            "range6 is set, and ipv4 otherwise.",
        ),
    )
    allow_overlap: list[str] | None = _addresses(
        "--allow-overlap",
        None,
        "Allow this route of the host to overlap the address range. Repeatable.",
        metavar="CIDR",
    )
    ipalloc_default_subnet: str = _addresses(
        "--ipalloc-default-subnet",
        "",
        "Subnet for containers that do not request a specific one.",
        metavar="CIDR",
        show_default="the whole range",
    )
    ipalloc_init: str = _addresses(
        "--ipalloc-init",
        "",
        "How the address ring, which divides the range among the peers, is initialised: by "
        "consensus (of N nodes, including this one), from a seed list of peer names, or only by "
        "other nodes (observer).",
        metavar="consensus[=N]|seed=NAME,...|observer",
        show_default="consensus",
        pod="IPALLOC_INIT",
        pod_show_default="one node, elected through the Kubernetes API, initialises the ring",
    )


@group
class NameOptions:
    """The DNS options. They have no effect on Kubernetes."""

    no_dns: bool = _names("--no-dns", False, "Turn off DNS on this host.")
    dns_domain: str = _names(
        "--dns-domain", DEFAULT_DOMAIN, "DNS domain of the containers.", metavar="DOMAIN"
    )
    dns_listen_address: str = _names(
        "--dns-listen-address",
        "",
        "Addresses that the DNS server listens on. Write an IPv6 address with a port as [::1]:53.",
        metavar="IP[:PORT],...",
        show_default="port 53 of the bridge and of Docker's bridge",
    )
    dns_ttl: int = _names(
        "--dns-ttl",
        1,
        "TTL of the records in DNS responses.",
        metavar="SECONDS",
        min=0,
        max=2**31 - 1,
    )
    dns_fallback_timeout: str = _names(
        "--dns-fallback-timeout",
        "4s",
        "Timeout of queries forwarded to the host's resolvers, such as 500ms. Most clients give "
        "up after 5s.",
        metavar="DURATION",
    )
    dns_prefer_local: bool = _names(
        "--dns-prefer-local",
        False,
        "If several containers share a name, list the containers of this host first.",
    )
    resolv_conf: str = _names(
        "--resolv-conf",
        "/etc/resolv.conf",
        "File with the upstream resolvers, for names outside the domain.",
        metavar="FILE",
    )


@group
class ControlOptions(IpamOptions, MembershipOptions, NameOptions):
    """The options of control."""

    flood_limit: int = _data_path(
        "--flood-limit",
        32,
        "In a network of more than N peers, send ARP requests and neighbour solicitations "
        "only to the hosts that need them. With 0, always flood them to all hosts.",
        metavar="N",
        min=0,
        pod="FLOOD_LIMIT",
    )
    no_masq_local: bool = _host(
        "--no-masq-local",
        False,
        "Preserve the source address of traffic to containers on this host.",
        pod="NO_MASQ_LOCAL",
        pod_default=True,
    )
    no_masq_cidrs: str = _host(
        "--no-masq-cidrs",
        "",
        "Do not masquerade traffic from exposed subnets to these IPv4 and IPv6 networks. They "
        "then need a route to the containers.",
        metavar="CIDR,...",
        check=partial(_listed, ip_network, "CIDRs such as 192.0.2.0/24"),
        pod="NO_MASQ_CIDRS",
        chart=Chart(
            "noMasqCIDRs",
            "Destinations that see the pods' own addresses, because traffic to them is not "
            "masqueraded. They need a route to the pods' range.",
            {"pattern": "^[0-9A-Fa-f:.]+(/[0-9]{1,3})?$"},
            separator=",",
        ),
    )
    expect_npc: bool = _host(
        "--expect-npc", False, "Leave network policy to an external controller, such as weave-npc."
    )
    policy_audit: bool = _policy(
        "--policy-audit",
        False,
        "Count and log the connections that network policies deny, and let them pass. A "
        "namespace's label weft/policy overrides this.",
        pod="POLICY_AUDIT",
        chart=Chart("policy.audit"),
    )
    policy_own_node: bool = _policy(
        "--policy-own-node",
        False,
        "Apply a pod's egress rules to its connections to its own node, too.",
        pod="POLICY_OWN_NODE",
        chart=Chart("policy.ownNode"),
    )
    policy_end_connections: bool = _policy(
        "--policy-end-connections",
        False,
        "End established connections when network policies no longer allow them.",
        pod="POLICY_END_CONNECTIONS",
        chart=Chart("policy.endConnections"),
    )
    policy_resolvers: str = _policy(
        "--policy-resolvers",
        "",
        "Also trust these DNS servers, besides the cluster's, to resolve the domainNames of "
        "policy rules.",
        metavar="IP,...",
        check=partial(_listed, ip_address, "IP addresses"),
        pod="POLICY_RESOLVERS",
        chart=Chart("policy.resolvers", schema=_IP_SCHEMA, separator=","),
    )
    policy_domain_min_ttl: int = _policy(
        "--policy-domain-min-ttl",
        3600,
        "Minimum time for which a rule with domainNames allows an address, even if its DNS TTL is "
        "shorter. It counts from when a pod last resolved or used the address.",
        metavar="SECONDS",
        min=1,
        max=2**31 - 1,
        pod="POLICY_DOMAIN_MIN_TTL",
        chart=Chart(
            "policy.domainMinTTL",
            "Minimum time in seconds for which a rule with domainNames allows an address, even if "
            "its DNS TTL is shorter. It counts from when a pod last resolved or used the address.",
        ),
    )
    docker_bridge: str = _host(
        "--docker-bridge",
        "",
        "Docker's bridge, such as docker0. Its containers are then blocked from the overlay and "
        "from the node's ports.",
        metavar="NAME",
        envvar="DOCKER_BRIDGE",
    )
    no_docker_plugin: bool = _host(
        "--no-docker-plugin",
        False,
        "Do not act as a network driver for Docker, and do not create the Docker network weave.",
        envvar="WEFT_NO_DOCKER_PLUGIN",
    )
    allow_pods_to_router: bool = _host(
        "--allow-pods-to-router",
        False,
        "Let containers on this host reach the node's peer and API ports.",
    )
    no_packet_filter: bool = _host(
        "--no-packet-filter",
        False,
        "Do not change the host's firewall. You must then set up masquerading, forwarding and the "
        "protection of the node's ports yourself. The node cannot isolate networks.",
    )
    port_security: bool = _host(
        "--port-security",
        False,
        "Let containers send only from their own MAC and IP addresses. Do not use it if "
        "containers share an address or act as a bridge.",
        pod="PORT_SECURITY",
        pod_default=True,
    )
    legacy_veth_names: bool = _internal(
        "--legacy-veth-names",
        False,
        "Name host-side veth interfaces after the first 7 characters of the container ID, as old "
        "scripts expect. No two IDs may then begin with the same 7 characters.",
    )
    proc_path: str = _internal(
        "--proc-path",
        PROC,
        "In a container: mount point of the host's /proc, for containers given by PID.",
        metavar="PATH",
    )
    host_root: str = _field(common.HOST_ROOT)
    db_prefix: str = _field(common.DB_PREFIX)
    http_addr: str = _field(common.HTTP_ADDR)
    http_group: str = _service(
        "--http-group",
        "",
        "Group whose members may control the node, like root, through its Unix socket.",
        metavar="GROUP",
    )
    status_addr: str = _service(
        "--status-addr",
        "",
        "Also serve status, report and metrics here, read-only.",
        metavar="PATH|IP:PORT,...",
        envvar="WEAVE_STATUS_ADDR",
    )
    metrics_addr: str = _service(
        "--metrics-addr",
        "",
        "Also serve metrics here, and nothing else.",
        metavar="PATH|IP:PORT,...",
        pod="WEAVE_METRICS_ADDR",
        pod_default=":6782",
    )


@group
class LaunchOptions(RouterOptions, ControlOptions):
    """The options of control and router, plus the options of ``weft launch`` itself.

    Only ``weft launch`` takes the password and the token, because they must not appear in the
    command line of control or router.
    """

    detach: bool = _common(
        "--detach",
        False,
        "Run in the background, and start at every boot. The command returns once a node with "
        "these options is ready. If weft.service is not installed, the node runs only until the "
        "next boot.",
        short="-d",
    )
    as_json: bool = _service(
        "--json", False, "With --detach: print as JSON whether anything has changed, and what."
    )
    join: str | None = _common(
        "--join",
        None,
        'Join a network by a token of weft invite. "-" reads the token from standard input. A '
        "running node joins without a restart. A token that this host has already used is "
        "ignored, so you can repeat the launch.",
        metavar="TOKEN",
    )
    join_file: Path | None = _common(
        "--join-file",
        None,
        "Join by the token in this file. Give a token with several uses by this option or by "
        "'--join -', because every local user can read a command line.",
        metavar="FILE",
    )
    password: str | None = _internal(
        "--password",
        None,
        "The password itself, for old scripts. It shows in the process list, so prefer "
        "--password-file.",
        metavar="TEXT",
    )
    no_stored_options: bool = _service(
        "--no-stored-options",
        False,
        "Do not use the options and peers that an earlier --detach has stored. With --detach, "
        "replace them by those of this launch.",
    )
    standby: bool = _service(
        "--standby",
        False,
        "If a node already runs on this host, wait until it stops, and then take over without "
        "interrupting traffic.",
    )
    ready_file: Path | None = _internal(
        "--ready-file",
        None,
        "Keep an empty file at this path while the node is ready or on standby. With "
        "--kubernetes, the file PATH.reason says why the node is not ready.",
        metavar="PATH",
    )
