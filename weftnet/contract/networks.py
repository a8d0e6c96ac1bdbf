"""Networks by name, as runtimes, packet filter, DNS and API see them.

Subnets and gateways are in their IPv4 form, from which the address plan maps those of IPv6.
An interface is on the network whose subnet equals that of its address, prefix length included.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Final

import msgspec

from weftnet.base.custom_subnets import Slot
from weftnet.base.ip import Interface
from weftnet.base.names import PeerName

#: The network of the default subnet. It has no record, and is not isolated.
DEFAULT_NETWORK: Final = "weave"
#: The file with a copy of the host's networks, next to the control socket.
NETWORKS_COPY: Final = "networks.json"
#: The search domain of podman's containers.
PODMAN_DOMAIN: Final = "dns.podman"
#: The label by which a container, or a network for all of its own, says that it is a replica.
REPLICA_LABEL: Final = "weftnet.replica"


def is_replica(labels: Mapping[str, object]) -> bool:
    """Return whether the labels of a container or network have :data:`REPLICA_LABEL`."""
    return str(labels.get(REPLICA_LABEL, "false")).lower() not in ("false", "no", "0")


class NetworkRequest(msgspec.Struct, frozen=True):
    """The settings with which a runtime asks for a network; None accepts what the network has.

    ``isolated`` is false for a network that an earlier release or Weave Net has created.
    ``subnet6`` is a custom IPv6 subnet. Only with ``allows_custom`` does a ``subnet`` outside the
    address range create a network; CNI configurations with such subnets have always been open.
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

    - ``isolated``: whether the packet filter keeps it apart. Other networks may share addresses.
    - ``gateway_held``: a container or an exposed host has the address ``gateway``, and routes for
      all hosts. Otherwise each host responds at that address to its own containers.
    - ``foreign_addresses``: the addresses in the subnet whose interfaces are on no isolated
      network, and so are no members of this one.
    - ``foreign_ranges``: the first and last address of each part of the subnet that no host of the
      network is known to own. Members exchange no packets with these ranges, because behind a
      partition another network may have the same subnet. Empty on a host without members.
    - ``hosts``: the peer names of the hosts that have the network.
    - ``conflict``: why the network takes no new containers, or "".
    - ``slot``, ``subnet6``: see :mod:`weftnet.base.custom_subnets`.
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


class Endpoint(msgspec.Struct, frozen=True):
    """A container's interface on a network.

    ``container`` is the ID, ``label`` the name for people, and ``names`` are the DNS names by which
    other containers of the network find this one, in lower case and without a final dot.
    ``unique``: the runtime allows the label only once on its host, and the container is no replica.
    """

    network: str
    container: str
    label: str
    addresses: tuple[Interface, ...]
    names: tuple[str, ...] = ()
    unique: bool = False
