"""Defines the records of *networks by name* for container runtimes, packet filter, DNS and API.

A network by name is a subnet that has the same name on all hosts. Subnets and gateways are given in
their IPv4 form, and the address plan derives the IPv6 form from them. An interface belongs to the
network whose subnet equals the subnet of the interface's address, including the prefix length.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Final

import msgspec

from weftnet.base.custom_subnets import Slot
from weftnet.base.ip import Interface
from weftnet.base.names import PeerName

#: The name of the default subnet's network. No record is stored for it, and it is not isolated.
DEFAULT_NETWORK: Final = "weave"
#: The user that holds a network's reference while the host is exposed in it.
EXPOSE_USER: Final = "expose"
#: The file with a copy of the host's networks, next to the control socket.
NETWORKS_COPY: Final = "networks.json"
#: The search domain of podman's containers.
PODMAN_DOMAIN: Final = "dns.podman"
#: The label that marks a container as a replica, which may share its name with containers on other
#: hosts. On a network, the label marks all containers of that network.
REPLICA_LABEL: Final = "weftnet.replica"


def is_replica(labels: Mapping[str, object]) -> bool:
    """Return whether the labels of a container or network have :data:`REPLICA_LABEL`."""
    return str(labels.get(REPLICA_LABEL, "false")).lower() not in ("false", "no", "0")


class NetworkRequest(msgspec.Struct, frozen=True):
    """The settings with which a container runtime asks for a network.

    A setting of None accepts the value that the network already has. ``isolated`` is false for a
    network that Weave Net or a runtime has stored as open. ``subnet6`` is a custom IPv6 subnet.

    A ``subnet`` outside the allocation range creates a network only if ``allows_custom`` is true.
    CNI configurations with such subnets have never been isolated, and creating a network for them
    would change that.
    """

    name: str
    subnet: IPv4Network | None = None
    ip_range: IPv4Network | None = None
    gateway: IPv4Address | None = None
    internal: bool | None = None
    isolated: bool = True
    subnet6: IPv6Network | None = None
    allows_custom: bool = False


class NamedNetwork(msgspec.Struct, frozen=True):
    """A network, merged from the records of all hosts.

    - ``isolated``: whether the packet filter separates the network from others. Networks that are
      not isolated may share addresses.
    - ``gateway_held``: a container or an exposed host has the address ``gateway``, and is the
      gateway for the containers of all hosts. If false, each host is the gateway of its own
      containers, and responds to them at that address.
    - ``foreign_addresses``: the addresses that lie in the subnet but are not members of this
      network, because their interfaces belong to no isolated network.
    - ``foreign_ranges``: the first and last address of each part of the subnet whose owner in the
      IPAM ring is not known to have this network. Members exchange no packets with these ranges,
      because another network may have the same subnet on the far side of a partition. The tuple is
      empty on a host that has no members of the network.
    - ``hosts``: the peer names of the hosts that have the network.
    - ``conflict``: why the network accepts no new containers, or "".
    - ``slot``, ``subnet6``: for a custom subnet, the block of the allocation range that represents
      it in the IPAM ring, and its IPv6 subnet; see :mod:`weftnet.base.custom_subnets`.
    """

    name: str
    subnet: IPv4Network
    gateway: IPv4Address | None = None
    internal: bool = False
    isolated: bool = True
    gateway_held: bool = False
    foreign_addresses: frozenset[IPv4Address] = frozenset()
    hosts: frozenset[PeerName] = frozenset()
    conflict: str = ""
    foreign_ranges: tuple[tuple[IPv4Address, IPv4Address], ...] = ()
    slot: Slot | None = None
    subnet6: IPv6Network | None = None


class NetworkEndpoint(msgspec.Struct, frozen=True):
    """A container's interface on a network.

    ``container`` is the container's ID, and ``label`` is its readable name. ``names`` are the DNS
    names by which other containers of the network find this container, in lower case and without a
    final dot. ``unique`` is true if the runtime allows the label only once on its host, and the
    container is not a replica. ``mac`` is "" for a container of a release before 0.7.0.

    ``ready`` is false while the container is starting, unhealthy, paused or stopping. ``ceded`` are
    the names that it leaves to a copy on another host, and ``term`` decides between two copies; see
    :mod:`weftnet.nameserver.holders`.
    """

    network: str
    container: str
    label: str
    addresses: tuple[Interface, ...]
    names: tuple[str, ...] = ()
    unique: bool = False
    mac: str = ""
    ready: bool = True
    term: int | None = None
    ceded: tuple[str, ...] = ()

    @property
    def is_unused(self) -> bool:
        """True for a copy that has ceded its names. Without a term, its host has yet to decide."""
        return bool(self.ceded) and self.term is not None

    def rank(self, origin: int) -> tuple[int, ...]:
        """Return the key by which the greatest copy holds the names; ``origin`` is its peer."""
        return self.term is not None, self.term or 0, self.unique, -origin


class HostRecord(msgspec.Struct, frozen=True, rename="pascal"):
    """A host in the API's lists: its nickname, or else its name, and its peer name."""

    host: str
    peer: str
    reachable: bool


class NetworkRecord(msgspec.Struct, frozen=True, rename="pascal"):
    """A network in ``GET /networks``."""

    name: str
    kind: str
    subnets: list[str]
    gateways: list[str]
    internal: bool
    isolated: bool
    conflict: str
    hosts: list[HostRecord]
    containers: int


class EndpointRecord(msgspec.Struct, frozen=True, rename="pascal"):
    """An endpoint in ``GET /endpoints``."""

    network: str
    container: str
    label: str
    host: str
    peer: str
    addresses: list[str]
    names: tuple[str, ...]
    ready: bool
    unused: bool


class NetworkList(msgspec.Struct, frozen=True):
    """The networks and endpoints of all hosts, and the hosts that announce none, as Weave Net."""

    networks: list[NetworkRecord]
    endpoints: list[EndpointRecord]
    unlisted: list[HostRecord]
