"""The I/O actions that :mod:`.core` yields and :mod:`.reconciler` performs.

The reconciler sends each action's result back into the generator, or throws a WeftError into it. A
*ring address* is the IPv4 address under which IPAM records an address of either family. An *ident*
is the name under which IPAM allocates an address.
"""

from __future__ import annotations

import enum
from collections.abc import Generator, Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Any

import msgspec

from weftnet.base.ip import Interface


class Action(msgspec.Struct, frozen=True):
    """One observation or change of the kernel, the allocator or the state file."""


#: A generator that yields the actions of one request, and returns the request's result.
type Steps[T] = Generator[Action, Any, T]


class Use(enum.Enum):
    """Whether a container routes through an address."""

    USED = enum.auto()
    UNUSED = enum.auto()
    UNKNOWN = enum.auto()


class ReadBridge(Action, frozen=True):
    """Return a pair: the node's BridgeState or None, and the reason why IPv6 is off or None."""


class ReadGateways(Action, frozen=True):
    """Return each gateway address that a node has added to a user's bridge, with that bridge."""


class ReadUse(Action, frozen=True):
    """Return whether containers on the node's bridge route through a ring address, as a Use."""

    ring_address: IPv4Address


class Add(Action, frozen=True):
    """Add an address to a bridge; return False if the bridge had it."""

    bridge: str
    address: Interface
    of_range: bool = False


class Remove(Action, frozen=True):
    """Remove an address from the node's bridge."""

    address: Interface


class ApplyRules(Action, frozen=True):
    """Update the packet filter of a bridge. A failed update is retried in the background."""

    bridge: str


class Store(Action, frozen=True):
    """Write settings to the state file in one transaction."""

    settings: Mapping[str, str]


class Log(Action, frozen=True):
    """Write a message to the log."""

    level: int
    message: str
    fields: Mapping[str, object]


class Lookup(Action, frozen=True):
    """Return the ring addresses that an ident holds in a subnet."""

    ident: str
    subnet: IPv4Network = IPv4Network("0.0.0.0/0")


class IsOwned(Action, frozen=True):
    """Return whether a ring address is in the part of the allocation range that this peer owns."""

    ring_address: IPv4Address


class Allocate(Action, frozen=True):
    """Return the ring address that an ident holds in a subnet, allocating one if necessary."""

    ident: str
    subnet: IPv4Network
    timeout_s: float | None = None


class Claim(Action, frozen=True):
    """Claim a ring address for the node's bridge.

    With ``confirmed``, wait until the peer that owns this part of the range has agreed.
    """

    ring_address: IPv4Interface
    confirmed: bool = False


class Release(Action, frozen=True):
    """Free a ring address of an ident, or reassign it to the ident ``to``."""

    ident: str
    ring_address: IPv4Address
    to: str = ""


class Wait(Action, frozen=True):
    """Perform an action that may wait for other peers.

    This wait is the only point within a request at which other requests can run.
    """

    action: Allocate | Claim
