"""The conditions that a node warns of, each with a code, a severity and a remedy.

``weft status``, ``weft doctor``, the web UI, Kubernetes Events, the metric ``weft_warnings`` and
the manual all read this list. Codes are stable, since alert rules depend on them; texts may change.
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
_LOAD_BR_NETFILTER = (
    "Run `modprobe br_netfilter`, and name the module in a file in `/etc/modules-load.d`. On RHEL "
    "10 and its rebuilds, first run `dnf install kernel-modules-extra-$(uname -r)`."
)


class WarningCode(StrEnum):
    """A kind of warning, with its explanation and general remedy for the manual (Markdown)."""

    severity: Severity
    summary: str
    remedy: str

    def __new__(cls, code: str, severity: Severity, summary: str, remedy: str) -> Self:
        """Make a member whose value is the code."""
        member = str.__new__(cls, code)
        member._value_ = code
        member.severity, member.summary, member.remedy = severity, summary, remedy
        return member

    # Host keys

    NOT_A_MEMBER = (
        "not-a-member",
        _ERROR,
        (
            "This host's key is revoked or not in the member list, or its Node was deleted, so the "
            "other hosts refuse it."
        ),
        (
            "Run `weft invite` on an admin, and the command that it prints on this host. If this "
            "host was the only admin and is reinstalled, first run `weft admin add --root-key "
            "FILE` on a member, or without the root key `weft admin new-root`. A host outside a "
            "Kubernetes cluster needs its line in the ConfigMap `weave-net-host-keys`. If a Node "
            "was deleted by mistake, restart its kubelet."
        ),
    )
    KEY_REFUSED = (
        "key-refused",
        _WARNING,
        (
            "A host that is no member has tried to connect: it is revoked, belongs to another "
            "network, has no key, or has the key of another member, as a cloned disk does."
        ),
        (
            "Join that host with a token, after `weft reset --force` if it is a clone; or stop its "
            "node."
        ),
    )
    KEY_NOT_APPROVED = (
        "key-not-approved",
        _WARNING,
        "The network moves from its password to host keys, and this host's key is not approved.",
        "Compare the key with the one in `weft members` on an admin, and run `weft admin approve`.",
    )
    NETWORK_UNLOCKED = (
        "network-unlocked",
        _INFO,
        "The network has host keys, but still accepts hosts without one. Nobody can be revoked.",
        (
            "When all hosts are members, run `weft admin lock`. A Kubernetes cluster locks itself "
            "once all Nodes and outside peers have keys."
        ),
    )
    HOST_KEYS_UNCONFINED = (
        "host-keys-unconfined",
        _WARNING,
        (
            "No admission policy keeps a pod to the key of its own Node. Whoever has taken over "
            "one Node can publish their key on another, and stay a member after the first is "
            "deleted."
        ),
        "Apply `deploy/kubernetes/host-keys.yaml`, or use the chart. Both need Kubernetes 1.30.",
    )
    RIVAL_ROOT_KEY = (
        "rival-root-key",
        _WARNING,
        "The first `weft invite` has run on two hosts, so the network has two member lists.",
        "Choose one admin, and join the hosts of the other root key with its tokens.",
    )
    RECORDS_LAPSED = (
        "records-lapsed",
        _WARNING,
        (
            "Two changes were made without knowledge of each other, as in a partition: an admin "
            "had admitted hosts when it was removed, a token was used after a revocation had ended "
            "it, or the root key has appointed a revoked host."
        ),
        "Revoke the hosts that the warning names, or join them with new tokens.",
    )
    MEMBER_REPLACED = (
        "member-replaced",
        _WARNING,
        (
            "A member is unreachable, and a later one has its nickname, as when a host was "
            "reinstalled and has joined again. The old key stays valid, and revocations wait for "
            "it."
        ),
        "Revoke the old key, by the command in the warning. Give each host its own nickname.",
    )

    # Passwords

    NO_PASSWORD = (
        "no-password",
        _INFO,
        "Traffic between hosts is not encrypted, and anyone who reaches the port can join.",
        (
            "Run `weft invite`, join every other host with a token, and run `weft admin lock`. On "
            "Kubernetes, set `WEFT_HOST_KEYS=1`. Until then, keep the ports closed to other "
            "machines."
        ),
    )
    WEAK_PASSWORD = (
        "weak-password",
        _INFO,
        (
            "The password can be guessed: it is shorter than about 20 characters, repetitive, or "
            "published in a manual. One connection to the node's port lets a stranger try guesses "
            "offline. Or other users can read the password's file."
        ),
        (
            "Generate a password with `openssl rand -base64 32`, give it to all nodes, and keep it "
            "in a file with mode 600."
        ),
    )
    PASSWORD_WHITESPACE = (
        "password-whitespace",
        _INFO,
        "The password or its file begins or ends with an invisible character.",
        (
            "If peers reject this node, compare the passwords byte by byte. `echo` adds a newline, "
            "which is part of a password in a variable or Secret."
        ),
    )
    PASSWORD_MISMATCH = (
        "password-mismatch",
        _ERROR,
        "A peer has another password, or none, so the connection was rejected.",
        (
            "Give all nodes the same password. If the address is no node of yours, close the port "
            "to it. The warning ends 10 minutes after the last attempt."
        ),
    )
    OLD_PASSWORD = (
        "old-password",
        _INFO,
        "A password rotation is not finished: the old password is still accepted.",
        (
            "When every node has the new password, remove `--old-password-file` and restart. On "
            "Kubernetes, remove the Secret's key `weave-passwd-old`."
        ),
    )
    SECRET_NOT_APPLIED = (
        "secret-not-applied",
        _WARNING,
        (
            "The Secret `weave-passwd` is gone or invalid, or has a first password. The node runs "
            "as before, but its next pod would not start, or not connect to the others."
        ),
        "Restore the Secret. To turn encryption on or off, replace all pods at once.",
    )
    OLD_PROTOCOL = (
        "old-protocol",
        _INFO,
        "Protocol version 1 is allowed, whose handshake is not authenticated.",
        "Drop `--min-protocol-version 1`, unless a router older than Weave Net 1.2 must connect.",
    )

    # Peers

    PEER_UNREACHABLE = (
        "peer-unreachable",
        _WARNING,
        "A peer that was given at launch or by `weft connect` does not accept connections.",
        (
            "Check that its node runs and that TCP port 6783 is open. If the host is gone for "
            "good, run `weft forget`."
        ),
    )
    UDP_BLOCKED = (
        "udp-blocked",
        _ERROR,
        "TCP to a peer works, but UDP does not. Frames take a relay or TCP, or else are lost.",
        "Open UDP ports 6783 and 6784 between the hosts, in both directions.",
    )
    LINK_SILENT = (
        "link-silent",
        _WARNING,
        "A neighbour no longer answers echo requests. Frames take another route if there is one.",
        (
            "Check that the host runs, and that UDP port 6783 is open in both directions. "
            "`weft ping PEER` shows the route that frames take now, or names the likely cause."
        ),
    )
    LINK_FLAPPING = (
        "link-flapping",
        _WARNING,
        "The link to a peer has fallen silent at least three times within minutes.",
        "Look for packet loss between the hosts, and for a lack of CPU time or memory on the peer.",
    )
    LINK_LOSSY = (
        "link-lossy",
        _WARNING,
        "The link to a peer has lost a large share of its packets for ten seconds.",
        (
            "Frames take another route if there is a better one. Look for an overloaded or faulty "
            "line, or a limit on UDP, between the two hosts: run `ping` or `mtr` with the peer's "
            "host address."
        ),
    )
    NAME_COLLISION = (
        "name-collision",
        _ERROR,
        "Two routers have the same peer name, usually because a host was cloned with its state.",
        "Give one of them another `--name`.",
    )
    CONNECTION_LIMIT = (
        "connection-limit",
        _WARNING,
        "The node has reached its connection limit. Frames to further peers are relayed.",
        "Raise `--conn-limit`, or `CONN_LIMIT` on Kubernetes.",
    )
    OLD_ROUTERS = (
        "old-routers",
        _WARNING,
        (
            "The network has more than 200 peers, and some run Weave Net or Weftnet 0.2. These "
            "dial every peer, and soon need a whole CPU core."
        ),
        "Update those nodes, or remove them from the network.",
    )
    MESH_CLIENT_LIMITED = (
        "mesh-client-limited",
        _WARNING,
        "An address opened too many connections to the mesh port, and some of them were closed.",
        "If it is no node of yours, close TCP port 6783 to it. Other peers can still connect.",
    )
    NO_IPV4_RELAY = (
        "no-ipv4-relay",
        _ERROR,
        (
            "This host has only IPv6, some peers need IPv4, and no host with both families is "
            "connected that could relay between them."
        ),
        (
            "Connect this host to one that has both families. Weave Net and Weftnet 0.2 use only "
            "IPv4, even on such a host."
        ),
    )
    IPV6_PREFIX_MISMATCH = (
        "ipv6-prefix-mismatch",
        _ERROR,
        "A peer has another IPv6 prefix, so containers of the two hosts may not reach each other.",
        (
            "Give all nodes the same `--ipalloc-range6`, or `IPALLOC_RANGE6` on Kubernetes. "
            "Then restart the containers that have an address of the wrong prefix."
        ),
    )
    IPV6_PREFIX_MISSING = (
        "ipv6-prefix-missing",
        _INFO,
        "Only some nodes have an IPv6 prefix. Containers on the others get no IPv6 address.",
        (
            "This is normal while the prefix is added node by node. Give the remaining nodes "
            "`--ipalloc-range6`, or `IPALLOC_RANGE6` on Kubernetes."
        ),
    )
    PEER_MTU = (
        "peer-mtu",
        _WARNING,
        "A Weave Net peer probably has a smaller MTU, and drops this node's largest packets.",
        "Add `--mtu 1376`, or set `WEAVE_MTU`, while Weave Net routers are in the network.",
    )

    # State and addresses

    STATE_NOT_WRITABLE = (
        "state-not-writable",
        _ERROR,
        (
            "The state file cannot be written, so no address is allocated or released. Frames are "
            "still forwarded."
        ),
        (
            "Free some space on the disk of the state file, or repair the disk. The node recovers "
            "without a restart."
        ),
    )
    RING_REJECTED = (
        "ring-rejected",
        _ERROR,
        (
            "A peer's IPAM ring cannot be merged with this node's: it has another range, or was "
            "initialised separately."
        ),
        (
            "Give all nodes the same range. Of two separate networks, reset the nodes of one. "
            "The text of the warning names the peer and the command."
        ),
    )
    ADDRESS_CONFLICT = (
        "address-conflict",
        _ERROR,
        "An address of a container on this host is in use on another host as well.",
        "Restart one of the two containers, or attach it with another address.",
    )
    ALLOCATION_BLOCKED = (
        "allocation-blocked",
        _ERROR,
        "A container waits for an address, and the wait will not end by itself.",
        (
            "The text of the warning names the cause. Detach unused containers, or reclaim the "
            "addresses of a dead host with `weft rmpeer`."
        ),
    )
    ADDRESSES_LOW = (
        "addresses-low",
        _WARNING,
        "Reachable peers have less than a tenth of the allocation range free.",
        (
            "Detach unused containers (`weft ps` lists those of a host), reclaim the addresses "
            "of dead hosts with `weft rmpeer`, or move to a larger range."
        ),
    )
    RING_LARGE = (
        "ring-large",
        _WARNING,
        (
            "The IPAM ring has 50,000 tokens or more. Nodes refuse a ring of more than 65,536, and "
            "can then no longer pass addresses to each other."
        ),
        (
            "The ring never shrinks. Plan a move to a new network, with a range large enough that "
            "nodes seldom ask each other for addresses."
        ),
    )
    OWNER_UNREACHABLE = (
        "owner-unreachable",
        _WARNING,
        "An unreachable peer owns a part of the range, from which no address can be allocated.",
        (
            "Bring the host back. If it is gone for good, run `weft rmpeer` on one node. On "
            "Kubernetes, delete its Node."
        ),
    )
    GATEWAY_MISSING = (
        "gateway-missing",
        _ERROR,
        "Containers use a gateway address that the bridge no longer has.",
        "Run `weft expose`.",
    )
    STALE_BRIDGE_ADDRESS = (
        "stale-bridge-address",
        _WARNING,
        "The bridge has an address outside the allocation range that no request accounts for.",
        "Restart the containers that still use it, then remove it with `weft hide ADDRESS`.",
    )

    # Networks by name

    NETWORK_CONFLICT = (
        "network-conflict",
        _ERROR,
        (
            "Hosts that could not reach each other have created networks with overlapping subnets, "
            "or one network with different settings. The later one takes no new containers."
        ),
        "Remove that network on the hosts that the warning names, and create it again.",
    )
    NETWORKS_SHARE_SUBNET = (
        "networks-share-subnet",
        _WARNING,
        "Networks that are not isolated share addresses, so their containers reach each other.",
        "Update all nodes, remove such a network on all hosts, and create it without a subnet.",
    )
    ISOLATION_UNFILTERED = (
        "isolation-unfiltered",
        _WARNING,
        (
            "Some nodes do not manage their host's packet filter, or their kernel cannot filter "
            "bridged frames. Their containers can get into an isolated network, and receive its "
            "broadcasts."
        ),
        (
            "Launch those nodes without `--no-packet-filter` and `IPTABLES_BACKEND=none`, on a "
            "kernel with `CONFIG_NF_TABLES_BRIDGE`."
        ),
    )
    CONTAINER_NAME_TWICE = (
        "container-name-twice",
        _WARNING,
        (
            "Several hosts run a container of the same name on one network, and clients use them "
            "in turn. Compose's `depends_on` starts such a second, empty database on each host."
        ),
        (
            "Remove the container on all hosts but one, and give its service `scale: 0` there. If "
            "they are [replicas](../guides/networks.md#one-name-on-several-hosts), label them."
        ),
    )
    SUBNET_OLD_NODES = (
        "subnet-old-nodes",
        _WARNING,
        (
            "A network has a subnet outside the address range, which nodes of earlier releases "
            "do not know. They start no containers in it, and theirs can get into it."
        ),
        "Update those nodes.",
    )
    ISOLATION_OLD_NODES = (
        "isolation-old-nodes",
        _WARNING,
        (
            "Some nodes know no networks by name: they run Weave Net or an earlier release, or "
            "have no address range. Their containers can get into an isolated network."
        ),
        "Update those nodes, or remove them with `weft rmpeer`.",
    )

    # The host

    PACKET_FILTER_FAILED = (
        "packet-filter-failed",
        _ERROR,
        (
            "The node's nftables rules cannot be applied, so it attaches no containers. Or another "
            "program's rules drop its traffic, or cannot be read."
        ),
        "Remove the cause that the warning names; `weft doctor` has more. The node keeps retrying.",
    )
    NFTABLES_PART_MISSING = (
        "nftables-part-missing",
        _WARNING,
        (
            "The kernel lacks an optional part of nftables, so the node leaves out the rules that "
            "need it. The warning names the kernel's option, and what is unprotected or refused."
        ),
        (
            "Install the module, or boot a kernel that has the option. The node notices a new "
            "module within two minutes."
        ),
    )
    PACKET_FILTER_DENY = (
        "packet-filter-deny",
        _INFO,
        (
            "A rule of the host's firewall drops a part of the containers' traffic. Or it has no "
            "effect on them, because it follows a rule that drops all packets."
        ),
        (
            "None if the rule is intended: the node never overrides an explicit deny. Otherwise "
            "delete or move the rule that the warning names, or accept the traffic before it."
        ),
    )
    PACKET_FILTER_CONFLICT = (
        "packet-filter-conflict",
        _WARNING,
        "Another program keeps removing the node's rules, and the node keeps restoring them.",
        "Find the program with `nft monitor`, and have it flush only its own tables.",
    )
    USER_NAMESPACE = (
        "user-namespace",
        _INFO,
        (
            "The node runs in a user namespace, such as an unprivileged container of Proxmox, LXC "
            "or Incus. It may load no BPF program there, and its rules may rewrite no packet."
        ),
        "For the fast path, run the node in a virtual machine, or on the machine itself.",
    )
    BRIDGE_NETFILTER_MISSING = (
        "bridge-netfilter-missing",
        _ERROR,
        (
            "The kernel module `br_netfilter` is not loaded. Services, published ports and network "
            "policy fail between containers of one host."
        ),
        _LOAD_BR_NETFILTER,
    )
    FORWARDING_DISABLED = (
        "forwarding-disabled",
        _ERROR,
        "IP forwarding is off, so containers reach nothing outside the overlay.",
        "Run the `sysctl` command that the warning names, and keep the setting in `/etc/sysctl.d`.",
    )
    IPV6_DISABLED = (
        "ipv6-disabled",
        _ERROR,
        "The network has an IPv6 prefix, but the host or its bridge has no IPv6.",
        "Enable IPv6 as the warning says, or remove the prefix from the node's options.",
    )
    KERNEL_TABLE_FULL = (
        "kernel-table-full",
        _ERROR,
        "The kernel's neighbour or conntrack table is over 80 % full. A full table drops packets.",
        "Run the `sysctl` command that the warning names, and keep the setting in `/etc/sysctl.d`.",
    )
    OPEN_FILES_LOW = (
        "open-files-low",
        _WARNING,
        "The node's limit of open files is too low for what it is asked to do.",
        (
            "Raise the hard limit to 65536, with `ulimit -Hn` or the `LimitNOFILE` of the service "
            "or container runtime, and restart the node."
        ),
    )
    HTTP_CLIENT_LIMITED = (
        "http-client-limited",
        _WARNING,
        (
            "A user or an address has used its share of connections to the HTTP API, or to the "
            "status and metrics ports. Further ones got status 429."
        ),
        "Find the program with `ss -xtp`, and have it close its connections.",
    )
    LAN_LOOP = (
        "lan-loop",
        _ERROR,
        "Two hosts bridge the same LAN to the overlay, which makes a loop.",
        "Remove one of the two connections with the `ip link` command that the warning names.",
    )
    PORT_CHANGED = (
        "port-changed",
        _WARNING,
        "Another program keeps changing a container's bridge port, and the node repairs it.",
        "Have NetworkManager or systemd-networkd leave `vethwe*` unmanaged; see `weft doctor`.",
    )
    DOCKER_DRIVER = (
        "docker-driver",
        _ERROR,
        "The node cannot open its sockets in `/run/docker/plugins`, so `--net=weave` fails.",
        (
            "Stop the other program that listens there, such as Weave Net or a second node; the "
            "node then takes them. If Docker does not need the node, add `--no-docker-plugin`."
        ),
    )
    DOCKER_NETWORK = (
        "docker-network",
        _WARNING,
        (
            "The Docker network `weave` is missing or unusable, a network has Docker's own IPAM, "
            "or its settings contradict those on another host."
        ),
        (
            "Remove the network with `docker network rm`. The node creates `weave` again; create "
            "any other with `-d weave --ipam-driver weave`."
        ),
    )
    DOCKER_CONTAINER = (
        "docker-container",
        _ERROR,
        (
            "A container runs on a network of the Docker driver, but the node cannot do its part "
            "in it. The container may have no name, resolve none of other hosts, and lack routes."
        ),
        (
            "The text of the warning names the cause. dockerd has to serve `/var/run/docker.sock`. "
            "With a mount namespace of its own, it also needs its default `--pidfile`, or the "
            "snap's. The node tries again every 30 s."
        ),
    )
    DOCKER_DNS = (
        "docker-dns",
        _WARNING,
        "Containers of Docker or podman resolve only the names of their own host.",
        "Use Linux 5.12 or newer with the module `nft_nat`, or run them with `$(weft dns-args)`.",
    )
    REATTACH_FAILED = (
        "reattach-failed",
        _ERROR,
        "A container of `weft attach` was restarted, and the node cannot attach it as it was.",
        (
            "The text of the warning names the cause, such as a missing bridge. The node keeps "
            "retrying. To give up the attachment, run `weft detach --all`."
        ),
    )
    CONTAINER_MTU = (
        "container-mtu",
        _WARNING,
        "A container's MTU differs from that of the others. Larger packets are lost, except TCP.",
        "Attach it again without an MTU of its own. With IPv6, the node needs at least 1280.",
    )

    # DNS

    DNS_LISTEN_FAILED = (
        "dns-listen-failed",
        _ERROR,
        "The node cannot listen for DNS queries on one of its addresses.",
        (
            "Stop the other DNS server, choose other addresses with `--dns-listen-address`, or "
            "turn DNS off with `--no-dns`."
        ),
    )
    DNS_PORT_BOUND = (
        "dns-port-bound",
        _INFO,
        (
            "The kernel refuses the rules that redirect port 53, as in a user namespace or without "
            "`nft_nat`. DNS works, but no other server can have that port on all addresses."
        ),
        "Give the other server one address, as in `-p 192.0.2.1:53:53/udp`.",
    )
    DNS_CLIENT_LIMITED = (
        "dns-client-limited",
        _WARNING,
        "A client has used its share of the node's sockets for waiting queries, and got SERVFAIL.",
        "Check whether the host's resolvers respond to its queries. Others are not affected.",
    )
    DNS_CLIENT_REFUSED = (
        "dns-client-refused",
        _INFO,
        "A machine that is neither this host nor a container queried the node, and was refused.",
        "If it should be served, name the address that it queries with `--dns-listen-address`.",
    )
    DNS_OPEN_RESOLVER = (
        "dns-open-resolver",
        _INFO,
        "The node listens on `0.0.0.0`, so it is a resolver for anyone who reaches the host.",
        "Name single addresses with `--dns-listen-address`, or close port 53 in the firewall.",
    )
    DNS_LOOP = (
        "dns-loop",
        _WARNING,
        "An upstream resolver forwards the node's queries back to the node, which skips it.",
        (
            "Have the resolver forward only the node's domain, or name other resolvers with "
            "`--resolv-conf`."
        ),
    )
    CLOCK_SKEW = (
        "clock-skew",
        _WARNING,
        "The clock of a peer differs so much from this host's that its DNS records are ignored.",
        "Synchronise the clocks, for example with NTP.",
    )

    # Kubernetes

    API_UNREACHABLE = (
        "api-unreachable",
        _WARNING,
        "The node cannot watch the API server, and goes on with the Nodes that it last saw.",
        "Check that the node reaches the API server, and that the server accepts its requests.",
    )
    SETTINGS_NOT_APPLIED = (
        "settings-not-applied",
        _WARNING,
        "A ConfigMap with the pods' variables has changed. Only pods that start later get them.",
        "Run `kubectl -n kube-system rollout restart daemonset/weave-net`, or undo the change.",
    )
    PODS_NOT_SERVED = (
        "pods-not-served",
        _ERROR,
        "The node does not serve pods yet, so none starts here, and its own pod is not Ready.",
        "The text of the warning says what the node waits for.",
    )
    STATE_UNCONFIRMED = (
        "state-unconfirmed",
        _ERROR,
        (
            "The node's state may belong to another cluster or Node. The node connects to no peer "
            "until the API server has settled that."
        ),
        "Check that the node reaches the API server, and that the server accepts its requests.",
    )
    CNI_FILES_MISSING = (
        "cni-files-missing",
        _ERROR,
        "The node's CNI configuration or a plugin was removed from the host, and is not restored.",
        "The text of the warning names the file and the cause. The node keeps retrying.",
    )
    RANGE_OVERLAP = (
        "range-overlap",
        _ERROR,
        "The pods' range contains a Node's address, or a network to which the host has a route.",
        (
            "Delete what another pod network has left on the host, or set `IPALLOC_RANGE` to a "
            "free range. To accept an overlap, add `--allow-overlap NETWORK` to `EXTRA_ARGS`."
        ),
    )
    RANGE_INSIDE_ROUTE = (
        "range-inside-route",
        _WARNING,
        "The pods' range hides a part of a wider network to which the host has a route.",
        (
            "If no machine there has an address of the range, add `--allow-overlap NETWORK` to "
            "`EXTRA_ARGS`. Otherwise set `IPALLOC_RANGE` to a free range."
        ),
    )
    POD_CIDR_MISMATCH = (
        "pod-cidr-mismatch",
        _WARNING,
        (
            "The Node's `podCIDR` is outside the pods' range. If kube-proxy has that range too, it "
            "masquerades connections to Services, and network policies deny allowed clients."
        ),
        (
            "Set `IPALLOC_RANGE` to the cluster's pod range. Or set kube-proxy's `clusterCIDR` to "
            "the pods' range, and `CHECK_POD_CIDR=0`, since a `podCIDR` cannot be changed."
        ),
    )
    NODE_ADDRESS_UNUSABLE = (
        "node-address-unusable",
        _WARNING,
        "The Node has no IP address, or shares it with another Node, so peers cannot dial it.",
        (
            "Give each kubelet its host's own IPv4 address with `--node-ip`, and delete the Nodes "
            "of hosts that are gone."
        ),
    )
    PEER_NOT_ALLOWED = (
        "peer-not-allowed",
        _WARNING,
        "A host that is no Node of the cluster tried to join a network without a password.",
        (
            "If the host is yours, list its address in `ALLOWED_PEERS`, with all other outside "
            "peers. Otherwise close TCP port 6783 to it. The warning ends 10 minutes after the "
            "last attempt."
        ),
    )
    OUTSIDE_PEERS_KEPT = (
        "outside-peers-kept",
        _INFO,
        "Hosts that are no Nodes may join, since they were peers before the update.",
        "List those that you need in `ALLOWED_PEERS`, or set it to `none`.",
    )
    METRICS_PORT_TAKEN = (
        "metrics-port-taken",
        _WARNING,
        "Another program listens on the port for metrics. The node serves them once it is free.",
        "Stop that program, or set `WEAVE_METRICS_ADDR` to another address or to `off`.",
    )
    POD_MTU_REDUCED = (
        "pod-mtu-reduced",
        _INFO,
        "New pods get the smaller MTU of another node.",
        "Nothing is needed. `WEAVE_MTU` sets one MTU for all nodes.",
    )
    OTHER_CNI_NETWORK = (
        "other-cni-network",
        _ERROR,
        "Another CNI configuration sorts before Weftnet's, so pods get that network.",
        (
            "Remove the file from `/etc/cni/net.d`, and restart the pods that it served. If it is "
            "that of Multus, make `10-weave.conflist` its default network instead."
        ),
    )
    WEAVE_NPC_RUNNING = (
        "weave-npc-running",
        _WARNING,
        "Weave Net's policy controller still runs on the host, though no traffic passes its rules.",
        "Delete the old DaemonSet with `--cascade=orphan`, and apply Weftnet's manifest again.",
    )
    POLICY_NOT_ENFORCED = (
        "policy-not-enforced",
        _ERROR,
        (
            "The rules for network policy cannot be applied, and those applied before stay as they "
            "are. Or the kernel lacks a part of nftables, so no pod starts under a policy."
        ),
        "The warning has the error of nftables, or the kernel's option. The node keeps retrying.",
    )
    POLICY_NOT_INSTALLED = (
        "policy-not-installed",
        _WARNING,
        (
            "A policy exceeds a limit, or the kernel refuses it. It allows nothing to the pods "
            "that it selects on this node. All other policies are enforced."
        ),
        "Make the policy smaller: give rules the same ports, and name fewer selectors.",
    )
    POLICY_UNKNOWN = (
        "policy-unknown",
        _ERROR,
        "The node has never read the cluster's network policies, so it starts no pod.",
        "Check that the node reaches the API server, and that the server accepts its requests.",
    )
    POLICY_STALE = (
        "policy-stale",
        _WARNING,
        (
            "Changes of network policy do not arrive. The last known policies stay enforced. A new "
            "pod starts only if the node can read its policies from the API server. The metric "
            "`weft_policy_stale_seconds` and the Event `NetworkPolicyStale` show the same."
        ),
        "Check that the node reaches the API server, and that the server accepts its requests.",
    )
    POLICY_VERSION_UNKNOWN = (
        "policy-version-unknown",
        _ERROR,
        (
            "The cluster serves ClusterNetworkPolicies in no version that the node reads. Those "
            "that it knew stay enforced, and no others."
        ),
        "Let their CustomResourceDefinition serve `v1alpha2`, or upgrade Weftnet.",
    )
    POLICY_DOMAIN_NAMES = (
        "policy-domain-names",
        _ERROR,
        (
            "Pods are under rules with `domainNames`, but the node cannot read their DNS "
            "responses, or does not know the cluster's DNS servers. These rules may allow no new "
            "addresses; other names resolve."
        ),
        (
            "Use Linux 5.12 or newer with the modules `nfnetlink_queue` and "
            "`nft_queue`, and apply the manifest of this release. If the cluster has no Service "
            "`kube-dns`, name its DNS servers in `POLICY_RESOLVERS`."
        ),
    )
    POLICY_ISOLATES_PODS = (
        "policy-isolates-pods",
        _ERROR,
        "Bridged packets bypass the packet filter, so pods under a policy are isolated entirely.",
        _LOAD_BR_NETFILTER,
    )
    POLICY_OLD_ROUTERS = (
        "policy-old-routers",
        _WARNING,
        (
            "The cluster has policies and IPv6, but some nodes run Weave Net or Weftnet 0.2.0. "
            "These do not check IPv6 senders, so their containers can pose as any pod."
        ),
        "Update those nodes, or remove them from the network.",
    )
    POLICY_AUDIT = (
        "policy-audit",
        _INFO,
        "Audit mode is on: connections that policies deny are reported, and pass.",
        (
            "When `weft policy watch` shows nothing that should be allowed, unset `POLICY_AUDIT`, "
            "and remove the label `weft/policy=audit` from the namespaces."
        ),
    )
    OTHER_POLICY_CONTROLLER = (
        "other-policy-controller",
        _WARNING,
        "Another controller enforces network policy too. Both must allow a connection.",
        "Remove the other controller, or leave policy to it with `EXPECT_NPC=1`.",
    )


class NodeWarning(msgspec.Struct, frozen=True, rename="pascal"):
    """One occurrence of a warning.

    ``text`` says what is wrong on this node, and ``remedy`` what to do about it here; commands in
    either are in single quotes. ``subject`` names the port or peer concerned, for programs.
    """

    code: WarningCode
    text: str
    remedy: str = ""
    subject: str = ""

    def __str__(self) -> str:
        return f"{self.text}; {self.remedy}" if self.remedy else self.text

    @property
    def line(self) -> str:
        """The sentence with the code under which the manual explains it."""
        return f"{self} [{self.code}]"

    def record(self) -> dict[str, str]:
        """Return the warning as an element of ``WarningDetails`` in a JSON report."""
        return {**msgspec.to_builtins(self), "Severity": self.code.severity.value}


def from_report(report: Mapping[str, Any]) -> list[NodeWarning]:
    """Read the warnings of a node's JSON report. Codes of a newer release are left out."""
    known = set(WarningCode)
    records = [each for each in report.get("WarningDetails") or () if each["Code"] in known]
    return msgspec.convert(records, list[NodeWarning])
