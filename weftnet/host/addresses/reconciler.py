"""Keeps the addresses of the host's bridges, as :mod:`.core` and :mod:`.isolated` decide them.

:class:`BridgeAddresses` takes the requests of CNI, the API and Kubernetes, and reconciles in the
background. No other code adds, removes, allocates or releases the addresses of bridges.
:mod:`.core` defines the terms *exposed*, *retained*, *ring address*, *gateway* and *round*.
"""

from __future__ import annotations

import logging
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

import anyio
import anyio.lowlevel
from anyio.abc import TaskStatus

from weftnet.base.attempts import attempt_all
from weftnet.base.errors import NftError, ShuttingDownError, WeftError
from weftnet.base.ip import Family, Interface
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification
from weftnet.contract.networks import NamedNetwork
from weftnet.host import bridge as bridges
from weftnet.host.address_spec import Access, AddressSpec
from weftnet.host.addresses import kernel
from weftnet.host.addresses.core import SETTINGS, AddressCore
from weftnet.host.addresses.environment import Environment, ReadUse, Use
from weftnet.host.addresses.isolated import NetworkAddresses
from weftnet.host.addresses.subnet_routes import SubnetRoutes
from weftnet.host.firewall.firewall import remove_rules
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import table_name
from weftnet.ipam.idents import EXPOSE_IDENT, NETWORK_IDENT
from weftnet.ipam.service import IpamService, mapping_of
from weftnet.linux.devices import index_of
from weftnet.linux.packet_filter import nft
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)


#: The pause between two rounds: often many containers start or end at the same time.
_PAUSE_S: Final = 0.4
_JOIN_S: Final = 20.0
#: Interval between checks whether a peer has refused one of the host's addresses. The peers are
#: queried at the same interval.
_CONFLICTS_S: Final = 5.0


#: Waits until the other hosts know of a new address, before the request for it returns.
AnnounceToPeers = Callable[[], Awaitable[None]]


class BridgeAddresses:
    """The addresses of all bridges; some arguments are those of :class:`AddressCore`.

    ``apply_rules`` updates the packet filter of a bridge. ``require_rules`` raises if the packet
    filter of the node's own bridge is not applied. Without ``read_use``, the use of every address
    is unknown.

    Requests are idempotent and may overlap. A request can be cancelled only while it waits for the
    allocator, so that an address, its rules and its record stay consistent.

    Requests raise:
        ConfigError: the address does not fit the node's settings, or the state cannot be written.
        AllocationError: the address cannot be allocated or released.
        NetlinkError: there is no such bridge, or the kernel refused.
        NftError: the rules could not be applied; another attempt follows.
    """

    def __init__(
        self,
        own: str,
        allocator: IpamService | None,
        state: StateStore | None,
        apply_rules: Callable[[str], Awaitable[None]],
        require_rules: Callable[[], Awaitable[None]],
        unknown: Iterable[Interface] = (),
        read_use: ReadUse | None = None,
        announce_to_peers: AnnounceToPeers | None = None,
        *,
        is_routable: bool = False,
    ) -> None:
        self.own = own
        self._env = env = Environment(own, allocator, state, apply_rules, self._use_of)
        self._core = AddressCore(
            own, env, mapping_of(allocator) if allocator else None, unknown, is_routable
        )
        #: By bridge, the addresses that need rules, and whether each is masqueraded.
        self.routed: Mapping[str, Mapping[Interface, bool]] = self._core.routed
        self.is_open = self._core.is_open
        self.warnings = self._core.warnings
        self._read_use = read_use
        self.removed = env.removed
        self.networks = NetworkAddresses(env)
        self._subnet_routes = SubnetRoutes(own)
        self._runtime_subnets: set[IPv4Network] = set()
        self._allocator = allocator
        self._require_rules = require_rules
        self._announce_to_peers = announce_to_peers or anyio.lowlevel.checkpoint_if_cancelled
        self._attached = Notification()
        self._rounds = Reconciler(
            "keep the addresses of bridges",
            self.reconcile,
            pause_s=_PAUSE_S,
            retry_s=(_PAUSE_S, _CONFLICTS_S),
            expected=(NftError,),
        )

    # Requests ------------------------------------------------------------------------------------

    async def expose(
        self, specs: Iterable[AddressSpec], access: Access | None = Access.MASQUERADED
    ) -> list[Interface]:
        """Expose an address for each of ``specs``; wait for allocation if necessary."""
        async with self._granting(self.own):
            await self._core.replace_refused(self._refused(), at_once=True)
            return await self._core.expose(specs, access)

    async def join(
        self,
        network: NamedNetwork,
        ip_range: IPv4Network | None = None,
        timeout_s: float | None = _JOIN_S,
        fixed: Collection[IPv4Address] = (),
    ) -> IPv4Address:
        """Make the host the gateway of its containers on an isolated network.

        Return the host's ring address there. ``fixed`` are addresses that a container is about to
        claim. If the host has one of them, it moves to another address.
        """
        await self._require_rules()
        ring_address = await self.networks.join(network, ip_range, timeout_s)
        if ring_address in fixed:
            await self.networks.move(ring_address)
            return self.networks.joined[network.subnet].ring_address
        return ring_address

    async def take_subnets(self, subnets: set[IPv4Network]) -> None:
        """Set the custom subnets of a runtime's networks, and add routes that reserve them.

        A custom subnet lies outside the allocation range. See :mod:`.subnet_routes` for the routes.
        """
        self._runtime_subnets = subnets
        try:
            await self._route_subnets()
        except WeftError:  # The next round tries again and reports the error.
            self._rounds.request()

    async def add(self, bridge: str, address: Interface, access: Access | None = None) -> None:
        """Give a bridge an address and its rules, without the allocator."""
        async with self._granting(bridge):
            await self._core.add(bridge, address, access)

    async def allocate(
        self,
        bridge: str,
        subnet: IPv4Network,
        timeout_s: float | None,
        pool: IPv4Network | None = None,
    ) -> IPv4Interface:
        """Allocate a ring address in ``subnet``, add it to a bridge as a gateway, and return it."""
        async with self._granting(bridge):
            return await self._core.allocate(bridge, subnet, timeout_s, pool=pool)

    async def claim(self, ring_address: IPv4Interface) -> None:
        """Make a ring address a gateway once the peer that owns it has agreed."""
        async with self._granting(self.own):
            await self._core.claim(ring_address, None, confirmed=True)

    async def route(self, bridge: str, address: IPv4Interface) -> None:
        """Wait until the rules for an address on a bridge are applied.

        If the address is already known, the call does not wait for other requests.
        """
        if bridge != self.own and address in self.routed.get(bridge, ()):
            await self._env.apply_rules(bridge)
        elif bridge != self.own or address not in self._core.ready:
            async with self._granting(bridge):
                await self._core.route(bridge, address)

    async def hide(self, specs: Iterable[AddressSpec]) -> list[Interface]:
        """Undo :meth:`expose`; return the hidden addresses. Never waits for other peers."""
        async with self._env.exclusive():
            return await self._core.hide(specs)

    async def would_hide(self, specs: Iterable[AddressSpec], whole: AddressSpec) -> bool:
        """Return whether :meth:`hide` of ``specs`` would leave no address for ``whole``."""
        async with self._env.exclusive():
            return await self._core.matching([whole]) <= await self._core.matching(specs)

    async def hide_address(self, address: Interface) -> None:
        """Hide one address. Its record is released even if the address is not exposed."""
        async with self._env.exclusive():
            await self._core.hide_address(address)

    async def reclaim(self, subnet: IPv4Network) -> None:
        """Reassign a retained address to the bridge, before a client allocates for the bridge."""
        async with self._env.exclusive():
            await self._core.reclaim(subnet)

    async def release(self, ring_address: IPv4Address) -> None:
        """Release only the record of a ring address. It is retained while containers use it."""
        async with self._env.exclusive():
            await self._core.release(ring_address)

    # Observations and reconciliation -------------------------------------------------------------

    async def adopt(
        self, present: Mapping[Interface, bool | None], closed: Collection[Interface] = ()
    ) -> None:
        """Load the state file, and take over the addresses that the previous process exposed."""
        state = self._env.state
        settings = {name: state.setting(name) or "" for name in SETTINGS} if state else {}
        async with self._env.exclusive():
            self._core.start(settings, present, closed)
        await self.networks.load()

    @contextmanager
    def attaching(self) -> Iterator[None]:
        """Mark an attach as in progress. Addresses that are hidden meanwhile stay allocated.

        The ``with`` block must begin before the attach chooses its gateway, and must last until
        ``read_use`` can see the container's route.
        """
        key = object()
        self._core.attaches[key] = set()
        try:
            yield
        finally:
            if self._core.attaches.pop(key):
                self._rounds.request()
            self._attached.notify_all()

    async def until_attached(self) -> None:
        """Wait until all :meth:`attaching` blocks that are now in progress have ended."""
        begun = set(self._core.attaches)
        while not begun.isdisjoint(self._core.attaches):
            await self._attached.wait()

    def set_ports(self, ports: Ports) -> None:
        """Set the host's containers, keyed by the name of each one's bridge port."""
        self._core.ports = ports
        self._rounds.request()

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the named networks that are in use on this host."""
        self.networks.set_networks(networks)
        self._rounds.request()

    def set_bridge(self, state: bridges.BridgeState | None) -> None:
        """Set the result of a check of the node's bridge."""
        self._core.last_seen = state
        if self._core.differs(state):
            self._rounds.request()

    def reconcile_soon(self) -> None:
        """Request a round, because links, addresses or the routes of containers have changed."""
        self._rounds.request()

    async def reconcile(self) -> None:
        """Run one round. Raises the first failure, after all parts were tried."""
        core = self._core

        async def repair(part: Callable[[], Awaitable[None]]) -> None:
            async with self._env.exclusive(shield=False):
                await part()

        def parts() -> Iterator[Awaitable[None]]:
            yield repair(core.reconcile_exposed)
            yield repair(core.reconcile_gateways)
            yield repair(core.reconcile_retained)
            yield repair(lambda: self.networks.reconcile(core.ports))
            yield self._route_subnets()

        with suppress(ShuttingDownError):  # the next start repeats the round
            await attempt_all(parts())

    async def _route_subnets(self) -> None:
        """Route the subnets of the host's networks that no address of the bridge covers."""
        exposed = [each.network for each in self.routed[self.own]]
        subnets = self.networks.unjoined() | (self._runtime_subnets - self.networks.joined.keys())
        if self._allocator is not None and Family.IPV4 in self._allocator.plan.families:
            await self._subnet_routes.set(
                {one for one in subnets if not any(map(one.overlaps, exposed))}
            )

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Reconcile until cancelled. Signal ``task_status`` once existing gateways have rules."""
        with closing(self._env.announcer):
            try:
                async with self._env.exclusive(shield=False):
                    await self._core.reconcile_gateways()
            except WeftError:
                self._rounds.request()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(keep_running, "resolve address conflicts", self._watch_conflicts)
                tasks.start_soon(keep_running, "announce gateways", self.networks.announce_holders)
                tasks.start_soon(keep_running, "yield addresses", self.networks.serve_contests)
                task_status.started()
                await self._rounds.run()

    async def _watch_conflicts(self) -> None:
        """Replace the ring addresses that a peer has refused because it allocated them elsewhere.

        This is a separate task from the rounds, because a replacement may have to wait for peers.
        """
        while True:
            before = set(self._refused(NETWORK_IDENT))
            await anyio.sleep(_CONFLICTS_S)
            for each in before.intersection(self._refused(NETWORK_IDENT)):
                with suppress(WeftError):  # The next check sees the refusal again.
                    await self._leave_refused(each.ip)
            try:
                async with self._env.exclusive(shield=False):
                    await self._core.replace_refused(self._refused(), at_once=False)
            except WeftError as err:
                log.warning("address of the bridge not released", extra=kv(err=str(err)))

    async def _leave_refused(self, ring_address: IPv4Address) -> None:
        """Give up an address that a peer has allocated too, even if no other address is free."""
        try:
            await self.networks.move(ring_address)
        except WeftError as err:
            reason = "a peer has allocated it; restart the containers of its network"
            log.warning(
                "address removed from the bridge",
                extra=kv(addr=ring_address, reason=reason, err=err),
            )
            await self.networks.release([ring_address])

    def _refused(self, ident: str = EXPOSE_IDENT) -> list[IPv4Interface]:
        return self._allocator.refused(ident) if self._allocator else []

    async def _use_of(self, ring_address: IPv4Address) -> Use:
        if self.networks.is_gateway(ring_address):
            # The allocator never hands out a network's gateway address, so it need not be
            # retained. Once it is released, every host serves it as an anycast gateway again.
            return Use.UNUSED
        return await self._read_use(ring_address) if self._read_use else Use.UNKNOWN

    @asynccontextmanager
    async def _granting(self, bridge: str) -> AsyncIterator[None]:
        """Wrap a request that adds an address, and announce the address to the peers afterwards.

        Require the node's rules first, so that an unprotected host is never opened to the overlay.
        """
        if bridge == self.own:
            await self._require_rules()
        async with self._env.exclusive():
            yield
        await self._announce_to_peers()


async def withdraw() -> None:
    """Remove the gateways of the user's bridges and their rules, also those of deleted bridges.

    Raises:
        PlatformError: the kernel or the packet filter refused.
    """
    gateways = await run_in_thread(kernel.list_gateways)
    for gateway in gateways:
        await run_in_thread(kernel.remove_gateway, *gateway)
    chains = [each["chain"] for each in (await nft.list_chains() if nft.have_nft() else ())]
    tables = {each["table"] for each in chains if each["family"] == Family.IPV4.nft}
    prefix = table_name("")
    names = {table.removeprefix(prefix) for table in tables if table.startswith(prefix)}
    for bridge in sorted({*dict(gateways), *(name for name in names if not index_of(name))}):
        await remove_rules(bridge)
