"""The naming and addressing plan for a lab's hosts and containers. Sans-IO.

    underlay   10.99.0.H/24          host H on the switch
               fd99::H/64
    overlay    10.32.H.C/12          container C of host H
               fd77:6566:7400::H:C/64
    peers      ce:HH:00:00:00:HH     nickname hH

Ref: docs/reference/host.md#names (default range 10.32.0.0/12). All other values are arbitrary.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.options.common import TOPOLOGIES, Topology

NODES_MAX = 200
UNDERLAY_PREFIX_LEN = 24
UNDERLAY6_PREFIX_LEN = 64
OVERLAY_PREFIX_LEN = 12
OVERLAY6_PREFIX_LEN = 64
#: The prefix for nodes that allocate IPv6 addresses.
RANGE6 = "fd00:32::/56"


def check(nodes: int, topology: str) -> Topology:
    """Check the number of nodes and the topology that a user gave; return the topology.

    Raises:
        ConfigError: a value is invalid; the message names the option and the remedy.
    """
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"--nodes {nodes}: give a number from 1 to {NODES_MAX}")
    for known in TOPOLOGIES:
        if topology == known:
            return known
    raise ConfigError(f"--topology {topology}: give one of {', '.join(TOPOLOGIES)}")


def host_name(host: int) -> str:
    """Return the nickname of host number ``host`` (from 1)."""
    return f"h{host}"


def peer_name(host: int) -> str:
    """Return the peer name of a host."""
    return f"ce:{host:02x}:00:00:00:{host:02x}"


def underlay_address(host: int, family: Family = Family.IPV4) -> str:
    """Return a host's address on the switch."""
    return f"10.99.0.{host}" if family is Family.IPV4 else f"fd99::{host}"


def container_name(host: int, container: int, per_host: int) -> str:
    """Return a container's name: ``c2`` with one container per host, ``c2.1`` with more."""
    return f"c{host}" if per_host == 1 else f"c{host}.{container}"


def container_address(host: int, container: int) -> str:
    """Return a container's IPv4 address on the overlay."""
    return f"10.32.{host}.{container}"


def container_address6(host: int, container: int) -> str:
    """Return a container's IPv6 address on the overlay."""
    return f"fd77:6566:7400::{host:x}:{container:x}"


def container_mac(host: int, container: int) -> str:
    """Return a container's MAC address, which shows host and container in captures."""
    return f"02:77:65:00:{host:02x}:{container:02x}"


def links(nodes: int, topology: Topology) -> Iterator[tuple[int, int]]:
    """Yield the pairs of neighbours; none for a mesh, where all hosts are neighbours."""
    if topology == "mesh":
        return
    yield from pairwise(range(1, nodes + 1))
    if topology == "ring" and nodes > 2:
        yield nodes, 1
