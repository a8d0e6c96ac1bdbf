"""Harness that runs a node's attachments with a real state file, allocator and bridge.

The test's thread and the worker threads are in a new network namespace, which acts as the host.
"""

from __future__ import annotations

import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.containers.wires import make_bridge
from tests.native.namespace import in_new_netns
from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import NetlinkError
from weftnet.base.names import PeerName
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.records import AddressRecords
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.attachments import Attachments
from weftnet.containers.audit import Audit, audit
from weftnet.containers.interfaces import Attacher
from weftnet.containers.liveness.origins import Origin
from weftnet.containers.persistent.entries import PersistentEntry
from weftnet.containers.records import Attachment, AttachmentStore
from weftnet.containers.recovery import prepare
from weftnet.containers.service import ContainerService, gateway_use
from weftnet.host.address_spec import parse_specs
from weftnet.host.files import HostFiles
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.database import IpamStore
from weftnet.ipam.service import IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.linux.netns import Netns
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore

NAME = PeerName.parse("ce:01:00:00:00:01")
RANGE = "10.32.0.0/16"
DEFAULT_SUBNET = "10.32.1.0/24"
BRIDGE_ADDRESS = "10.32.1.254/16"


def on_a_host(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test on a host of its own that has a bridge."""

    @functools.wraps(test)
    def run(*args: object, **kwargs: object) -> None:
        make_bridge("weave", BRIDGE_ADDRESS)
        anyio.run(functools.partial(test, *args, **kwargs))

    marked: Callable[..., None] = pytest.mark.timeout(120)(in_new_netns(run))
    return marked


class RealAttachments:
    """One run of a node's attachments; see :func:`running`."""

    def __init__(
        self,
        state: StateStore,
        containers: ContainerService,
        ipam: IpamService | None,
        records: AddressRecords,
        host: HostService,
    ) -> None:
        self.host = host
        self.state = state
        self.records = records
        self.containers = containers
        self.ipam = ipam

    @property
    def attachments(self) -> Attachments:
        return self.containers.attachments

    @property
    def attacher(self) -> Attacher:
        return self.attachments.host.attacher

    @property
    def store(self) -> AttachmentStore:
        return AttachmentStore(self.state)

    async def attach(
        self,
        container: str,
        netns: Netns,
        *specs: str,
        ifname: str = "ethwe",
        bridge: str = "weave",
        timeout_s: float | None = 20,
    ) -> Attachment:
        request = AttachRequest(
            container,
            netns,
            ifname=ifname,
            bridge=bridge,
            addresses=tuple(parse_specs(list(specs))),
            timeout_s=timeout_s,
        )
        return await self.attachments.attach(request)

    async def detach(
        self, container: str, *specs: str, ifname: str = "ethwe", everything: bool = False
    ) -> list[str]:
        wanted = parse_specs(list(specs)) if specs else []
        gone = await self.attachments.detach(container, ifname, wanted, everything=everything)
        return [str(each) for each in gone]

    async def audit(self) -> Audit:
        ipam = self.ipam
        return await audit(self.attachments, "weave", None if ipam is None else ipam.owned)

    def owned(self) -> dict[str, list[str]]:
        """Return the addresses that the allocator has allocated, by owner."""
        assert self.ipam is not None
        return {ident: [str(each) for each in cidrs] for ident, cidrs in self.ipam.owned()}

    async def is_clean(self) -> bool:
        """Whether :meth:`clean` holds."""
        return await self.audit() == Audit()

    async def clean(self) -> None:
        """Nothing is left over, and nothing is wrong."""
        found = await self.audit()
        assert found == Audit(), found


def set_writable(state: StateStore, is_writable: bool, /) -> None:
    """Have SQLite refuse every change, or take changes again."""
    state.rows(f"PRAGMA query_only = {int(not is_writable)}")


@asynccontextmanager
async def running(
    directory: Path,
    *,
    init: str = "consensus=1",
    ipam: bool = True,
    persistent: tuple[tuple[str, str], ...] = (),
    plan: AddressPlan = IPV4_ONLY,
    clock: Callable[[], float] = time.monotonic,
    writable: bool = True,
    default_mtu: Callable[[], int] = lambda: 0,
) -> AsyncIterator[RealAttachments]:
    """Start a node on the state file in ``directory``; at the end it stops as if it were killed."""
    with StateStore.open(str(directory / "weft-")) as state, closing(Attacher()) as attacher:
        store = AttachmentStore(state)
        found = prepare(store, attacher, "weave")
        found.persistent = dict.fromkeys(persistent, PersistentEntry(Origin(), "", ()))
        service: IpamService | None = None
        if ipam:
            settings = parse_ipam(RANGE, DEFAULT_SUBNET, init)
            assert settings is not None
            options = settings.options(NAME, "host1", 1)
            service = IpamService(
                options,
                IpamStore(state),
                found.addresses_in_use(settings.mapping(plan)),
                plan=plan,
            )
            service._allocator.set_targets(0, 0.0)
        others = CniAddresses(directory, state, HostFiles())

        async def read_use(address):
            return await gateway_use(containers.attachments, "weave", address)

        host = HostService(
            HostSettings(packet_filter=False), service, state=state, read_use=read_use
        )
        containers = ContainerService(
            ControlOptions(),
            found,
            state,
            service,
            host,
            others,
            lambda: False,
            clock,
            default_mtu=default_mtu,
        )
        async with anyio.create_task_group() as tasks:
            if service is not None:
                await tasks.start(service.run)
            state.mark_used()
            if not writable:
                set_writable(state, False)
            await tasks.start(containers.run)
            yield RealAttachments(state, containers, service, others.records, host)
            tasks.cancel_scope.cancel()


@asynccontextmanager
async def hosted(node: RealAttachments) -> AsyncIterator[HostService]:
    """Run the host service of a node, without a packet filter."""
    async with anyio.create_task_group() as tasks:
        await tasks.start(node.host.run)
        yield node.host
        tasks.cancel_scope.cancel()


class FailingCall:
    """Fails the call number ``at``, and only that."""

    def __init__(self) -> None:
        self.at = 0
        self.calls = 0

    def arm(self, at: int) -> None:
        self.at, self.calls = at, 0

    def after(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap an async function, which has its effect and fails all the same."""

        async def call(*args: Any) -> None:
            await function(*args)
            self.around(lambda: None)()

        return call

    def around(self, function: Callable[..., Any], *, late: bool = False) -> Callable[..., Any]:
        """``late``: it has its effect and fails all the same."""

        def call(*args: Any, **kwargs: Any) -> Any:
            self.calls += 1
            failing = self.calls == self.at
            result = None if failing and not late else function(*args, **kwargs)
            if failing:
                raise NetlinkError("test", "fault", f"injected at call {self.at}")
            return result

        return call
