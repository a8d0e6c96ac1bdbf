"""The conditions that a node warns of, each with a code and a severity.

``weft status``, ``weft doctor``, the web UI, Kubernetes Events and the metric ``weft_warnings`` all
read this list. Codes are stable, since alert rules depend on them; texts may change.
docs/troubleshoot/warnings.md explains each code.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Self

import msgspec


class Severity(StrEnum):
    """How urgent a warning is, from the most urgent down."""

    ERROR = "error"  # something does not work until an operator acts
    WARNING = "warning"  # the node is degraded or at risk
    INFO = "info"  # a consequence of how the node was configured


_ERROR, _WARNING, _INFO = Severity


class WarningCode(StrEnum):
    """A kind of warning, with its severity."""

    severity: Severity

    def __new__(cls, code: str, severity: Severity) -> Self:
        """Make a member whose value is the code."""
        member = str.__new__(cls, code)
        member._value_ = code
        member.severity = severity
        return member

    # Host keys
    NOT_A_MEMBER = "not-a-member", _ERROR
    KEY_REFUSED = "key-refused", _WARNING
    KEY_NOT_APPROVED = "key-not-approved", _WARNING
    NETWORK_UNLOCKED = "network-unlocked", _INFO
    HOST_KEYS_UNCONFINED = "host-keys-unconfined", _WARNING
    RIVAL_ROOT_KEY = "rival-root-key", _WARNING
    RECORDS_LAPSED = "records-lapsed", _WARNING
    MEMBER_REPLACED = "member-replaced", _WARNING
    MEMBER_LIST_LARGE = "member-list-large", _WARNING

    # Passwords
    NO_PASSWORD = "no-password", _INFO
    WEAK_PASSWORD = "weak-password", _INFO
    PASSWORD_WHITESPACE = "password-whitespace", _INFO
    PASSWORD_MISMATCH = "password-mismatch", _ERROR
    OLD_PASSWORD = "old-password", _INFO
    SECRET_NOT_APPLIED = "secret-not-applied", _WARNING

    # Peers
    PEER_UNREACHABLE = "peer-unreachable", _WARNING
    UDP_BLOCKED = "udp-blocked", _ERROR
    LINK_SILENT = "link-silent", _WARNING
    LINK_FLAPPING = "link-flapping", _WARNING
    LINK_LOSSY = "link-lossy", _WARNING
    NAME_COLLISION = "name-collision", _ERROR
    CONNECTION_LIMIT = "connection-limit", _WARNING
    OLD_ROUTERS = "old-routers", _WARNING
    RELEASE_TOO_OLD = "release-too-old", _ERROR
    MESH_CLIENT_LIMITED = "mesh-client-limited", _WARNING
    NO_IPV4_RELAY = "no-ipv4-relay", _ERROR
    IPV6_PREFIX_MISMATCH = "ipv6-prefix-mismatch", _ERROR
    IPV6_PREFIX_MISSING = "ipv6-prefix-missing", _INFO

    # State and addresses
    STATE_NOT_WRITABLE = "state-not-writable", _ERROR
    RING_REJECTED = "ring-rejected", _ERROR
    ADDRESS_CONFLICT = "address-conflict", _ERROR
    ALLOCATION_BLOCKED = "allocation-blocked", _ERROR
    ADDRESSES_LOW = "addresses-low", _WARNING
    RING_LARGE = "ring-large", _WARNING
    OWNER_UNREACHABLE = "owner-unreachable", _WARNING
    RANGE_OVERLAP = "range-overlap", _ERROR
    RANGE_INSIDE_ROUTE = "range-inside-route", _WARNING
    STALE_BRIDGE_ADDRESS = "stale-bridge-address", _WARNING

    # Networks by name
    NETWORK_CONFLICT = "network-conflict", _ERROR
    NETWORKS_SHARE_SUBNET = "networks-share-subnet", _WARNING
    ISOLATION_UNFILTERED = "isolation-unfiltered", _WARNING
    CONTAINER_NAME_TWICE = "container-name-twice", _WARNING
    ISOLATION_OLD_NODES = "isolation-old-nodes", _WARNING

    # The host
    PACKET_FILTER_FAILED = "packet-filter-failed", _ERROR
    NFTABLES_PART_MISSING = "nftables-part-missing", _WARNING
    PACKET_FILTER_DENY = "packet-filter-deny", _INFO
    PACKET_FILTER_CONFLICT = "packet-filter-conflict", _WARNING
    USER_NAMESPACE = "user-namespace", _INFO
    BRIDGE_NETFILTER_MISSING = "bridge-netfilter-missing", _ERROR
    FORWARDING_DISABLED = "forwarding-disabled", _ERROR
    IPV6_DISABLED = "ipv6-disabled", _ERROR
    KERNEL_TABLE_FULL = "kernel-table-full", _ERROR
    OPEN_FILES_LOW = "open-files-low", _WARNING
    API_OPEN = "api-open", _INFO
    HTTP_CLIENT_LIMITED = "http-client-limited", _WARNING
    LAN_LOOP = "lan-loop", _ERROR
    PORT_CHANGED = "port-changed", _WARNING
    TASK_FAILING = "task-failing", _WARNING
    PROCESS_RESTARTED = "process-restarted", _WARNING
    SETTINGS_NOT_APPLIED = "settings-not-applied", _WARNING

    # Containers
    DOCKER_DRIVER = "docker-driver", _ERROR
    DOCKER_NETWORK = "docker-network", _WARNING
    DOCKER_CONTAINER = "docker-container", _ERROR
    DOCKER_DNS = "docker-dns", _WARNING
    REATTACH_FAILED = "reattach-failed", _ERROR
    CONTAINER_MTU = "container-mtu", _WARNING

    # DNS
    DNS_LISTEN_FAILED = "dns-listen-failed", _ERROR
    DNS_PORT_BOUND = "dns-port-bound", _INFO
    DNS_CLIENT_LIMITED = "dns-client-limited", _WARNING
    DNS_CLIENT_REFUSED = "dns-client-refused", _INFO
    DNS_OPEN_RESOLVER = "dns-open-resolver", _INFO
    DNS_LOOP = "dns-loop", _WARNING
    CLOCK_SKEW = "clock-skew", _WARNING

    # Kubernetes
    API_UNREACHABLE = "api-unreachable", _WARNING
    PODS_NOT_SERVED = "pods-not-served", _ERROR
    PODS_NEED_RESTART = "pods-need-restart", _ERROR
    STATE_UNCONFIRMED = "state-unconfirmed", _ERROR
    CNI_FILES_MISSING = "cni-files-missing", _ERROR
    POD_CIDR_MISMATCH = "pod-cidr-mismatch", _WARNING
    NODE_ADDRESS_UNUSABLE = "node-address-unusable", _WARNING
    PEER_NOT_ALLOWED = "peer-not-allowed", _WARNING
    OUTSIDE_PEERS_KEPT = "outside-peers-kept", _INFO
    METRICS_PORT_TAKEN = "metrics-port-taken", _WARNING
    POD_MTU_REDUCED = "pod-mtu-reduced", _INFO
    OTHER_CNI_NETWORK = "other-cni-network", _ERROR
    WEAVE_NPC_RUNNING = "weave-npc-running", _WARNING

    # Network policy
    POLICY_NOT_ENFORCED = "policy-not-enforced", _ERROR
    POLICY_NOT_INSTALLED = "policy-not-installed", _WARNING
    POLICY_UNKNOWN = "policy-unknown", _ERROR
    POLICY_STALE = "policy-stale", _WARNING
    POLICY_POD_UNKNOWN = "policy-pod-unknown", _ERROR
    POLICY_VERSION_UNKNOWN = "policy-version-unknown", _ERROR
    POLICY_DOMAIN_NAMES = "policy-domain-names", _ERROR
    POLICY_ISOLATES_PODS = "policy-isolates-pods", _ERROR
    POLICY_OLD_ROUTERS = "policy-old-routers", _WARNING
    POLICY_AUDIT = "policy-audit", _INFO
    OTHER_POLICY_CONTROLLER = "other-policy-controller", _WARNING


class NodeWarning(msgspec.Struct, frozen=True, rename="pascal"):
    """One occurrence of a warning.

    ``text`` says what is wrong on this node, and ``remedy`` says what to do about it. Both put
    commands in single quotes. ``subject`` names the port or peer concerned, for use by programs.
    ``about`` lists the hosts at which the cause may lie, for use in metrics. Each host is given by
    its peer name, or by its address if the name is unknown.
    """

    code: WarningCode
    text: str
    remedy: str = ""
    subject: str = ""
    #: Always the severity of ``code``. It is a field because the report has the key.
    severity: Severity = _INFO
    about: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "severity", self.code.severity)

    def __str__(self) -> str:
        return f"{self.text}; {self.remedy}" if self.remedy else self.text

    @property
    def line(self) -> str:
        """Text and remedy, followed by the code under which the manual explains the warning."""
        return f"{self} [{self.code}]"


def not_writable(cause: str) -> NodeWarning:
    """Return the warning for a failed write to the state directory."""
    remedy = "free some space on that disk, or repair it"
    return NodeWarning(WarningCode.STATE_NOT_WRITABLE, cause.removeprefix("--db-prefix: "), remedy)


def from_report(report: Mapping[str, Any]) -> list[NodeWarning]:
    """Read the warnings of a node's JSON report. Codes of a newer release are left out."""
    known = set(WarningCode)
    records = [each for each in report.get("WarningDetails") or () if each["Code"] in known]
    return msgspec.convert(records, list[NodeWarning])
