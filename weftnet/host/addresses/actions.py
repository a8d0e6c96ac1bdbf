"""The actions that the core yields. The shell sends back each result or WeftError."""

from __future__ import annotations

import enum
from collections.abc import Generator, Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Any, TypeVar

import msgspec

from weftnet.base.ip import Interface

_T = TypeVar("_T")


class Action(msgspec.Struct, frozen=True):
    """One observation or change of the kernel, the allocator or the state file."""


#: The actions of one request, and its result.
Steps = Generator[Action, Any, _T]


class Use(enum.Enum):
    """Whether a container routes through an address."""

    USED = enum.auto()
    UNUSED = enum.auto()
    UNKNOWN = enum.auto()


class ReadBridge(Action, frozen=True):
    """Return the BridgeState of the node's bridge or None, and why it has no IPv6 or None."""


class ReadGateways(Action, frozen=True):
    """Return bridge and address of all marked gateways."""


class ReadUse(Action, frozen=True):
    """Return the :class:`Use` of a number by the containers on the node's bridge."""

    number: IPv4Address


class Add(Action, frozen=True):
    """Add an address to a bridge; return False if the bridge had it."""

    bridge: str
    address: Interface
    of_range: bool = False


class Remove(Action, frozen=True):
    """Remove an address from the node's bridge."""

    address: Interface


class ApplyRules(Action, frozen=True):
    """Bring the packet filter of a bridge up to date. It retries by itself after a failure."""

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
    """Return the numbers that an ident holds in a subnet."""

    ident: str
    subnet: IPv4Network = IPv4Network("0.0.0.0/0")


class IsOwned(Action, frozen=True):
    """Return whether a number is in this peer's part of the ring."""

    number: IPv4Address


class Allocate(Action, frozen=True):
    """Return the number that an ident holds in a subnet, or a new one."""

    ident: str
    subnet: IPv4Network
    timeout_s: float | None = None


class Claim(Action, frozen=True):
    """Record a number for the node's bridge; ``confirmed`` waits for the peer that owns it."""

    number: IPv4Interface
    confirmed: bool = False


class Release(Action, frozen=True):
    """Free a number of an ident, or reassign it ``to`` another ident."""

    ident: str
    number: IPv4Address
    to: str = ""


class Wait(Action, frozen=True):
    """Perform an action that may need consensus. Only here do other requests run in between."""

    action: Allocate | Claim
