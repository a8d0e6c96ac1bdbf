"""This module defines a CNI call, and the interfaces of the objects that serve one.

:class:`Plugin` has the CNI commands. :class:`PodAddressing` lets a Kubernetes cluster choose a
pod's address.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Network
from typing import Protocol

import msgspec

from weftnet.cni.config import (
    BaseConfig,
)
from weftnet.cni.environment import (
    Environment,
)
from weftnet.cni.result import Result
from weftnet.containers.records import Attachment
from weftnet.host.address_spec import AddressSpec


class Call(msgspec.Struct, frozen=True):
    """One call of a plugin.

    ``netns_fd`` is an O_PATH descriptor of the container's network namespace. It belongs to the
    server, and is None if the stub sent none. ``notes`` are lines for the runtime's log: the stub
    prints them on standard error.
    """

    environment: Environment
    base: BaseConfig
    netns_fd: int | None = None
    notes: list[str] = msgspec.field(default_factory=list)
    arrived_at: float = msgspec.field(default_factory=time.monotonic)

    @property
    def container_id(self) -> str:
        """The container's id."""
        return self.environment.container_id

    @property
    def ifname(self) -> str:
        """The name of the interface inside the container."""
        return self.environment.ifname


class Plugin(Protocol):
    """The commands of a plugin. Each may raise any WeftError; the runtime gets a CniError."""

    async def add(self, call: Call) -> Result:
        """Create an attachment, or this plugin's part of it (ADD)."""

    async def delete(self, call: Call) -> None:
        """Undo an attachment, if there is one (DEL)."""

    async def check(self, call: Call) -> None:
        """Check that an attachment is still as ADD left it (CHECK)."""

    async def collect(self, call: Call) -> None:
        """Undo every attachment of this network that the runtime does not list as valid (GC)."""

    async def status(self, call: Call) -> None:
        """Check that an ADD could be served now (STATUS)."""


#: Attaches the pod of the current call with the given address.
Attach = Callable[[AddressSpec], Awaitable[Attachment]]


class PodAddressing(Protocol):
    """A callable that attaches those pods whose address the cluster chooses."""

    async def __call__(
        self, call: Call, network: IPv4Network | None, attach: Attach
    ) -> Attachment | None:
        """Attach the pod of an ADD; return None, and do nothing, if any address will do.

        ``network`` is the subnet of all pods. It is None if another IPAM or the runtime chooses.

        Raises:
            WeftError: the pod cannot get the address that it should have.
        """
