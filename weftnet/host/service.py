"""The node's management of its host, as one object that the daemon starts and stops.

::

    settings = HostSettings(
        bridge="weave",
        control_ports=loopback_ports(options.http_addr),
        backend=Backend.of(os.environ),
    )
    host = HostService(settings, IpamAddresses(ipam))
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)            # packet filter installed, being watched
        ...
        host.set_local_ranges([(start, end)])  # from the ring, --no-masq-local
        host.set_ports({"vethwepl1234567": Port(mac, addresses)})  # from the attachments
        await host.expose([FromSubnet(None)])

Call all methods on the service's own event loop. A stop changes nothing on the host, so containers
and host stay connected without the daemon. :mod:`host.reset` removes everything.

Source of truth: docs/protocol/node.md#bridge, #exposed-addresses, #packet-filter, #bridged-frames.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import closing
from ipaddress import IPv4Interface
from typing import Any, Final

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.errors import NetlinkError, NftError, PlatformError, WeftError
from weftnet.base.log import kv
from weftnet.base.names import Mac
from weftnet.base.warnings import NodeWarning, WarningCode
from weftnet.host import bridge as bridges
from weftnet.host.address_spec import AddressSpec
from weftnet.host.expose import Exposer
from weftnet.host.firewall import ruleset
from weftnet.host.firewall.bridge_netfilter import BridgeNetfilter
from weftnet.host.firewall.firewall import CONTESTED, Firewall, IdleFirewall
from weftnet.host.firewall.foreign import Backend
from weftnet.host.firewall.owned import OwnedRanges
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.lans.bridge_ports import BridgePorts, Role
from weftnet.host.lans.joined_lans import JoinedLans
from weftnet.host.needed_settings import warnings_of
from weftnet.host.status import HostView
from weftnet.ipam.addresses import Addresses
from weftnet.linux.devices import PORT
from weftnet.linux.gratuitous_arp import Announcer, announcing_socket, gratuitous_arp
from weftnet.linux.link_events import LinkEvents
from weftnet.linux.packet_filter import nft

log = logging.getLogger(__name__)

_SETTLE_S: Final = 0.05
#: Shortest time between two checks of the bridge, since links change with every container.
_LOOK_S: Final = 0.5
#: Longest time between two checks of the bridge, since the kernel does not report changed sysctls.
_PATIENCE_S: Final = 20.0
_RETRY_S: Final = 5.0
#: Interval of checks whether peers refuse addresses of the bridge; peers are asked as often.
_OWNERS_S: Final = 5.0


class HostSettings(msgspec.Struct, frozen=True):
    """The command line's settings for the host; ports as in :class:`HostRules`.

    ``no_masq_local`` keeps the source addresses of packets to ranges that this peer owns.
    ``port_security`` makes containers send only with their own addresses. If ``packet_filter`` is
    false, another program manages the packet filter, and the node does not touch it.
    """

    bridge: str = "weave"
    router_port: int = 6783
    control_ports: tuple[int, ...] = (6784,)
    no_masq_local: bool = False
    expect_npc: bool = False
    pods_to_router: bool = False
    docker_bridge: str = ""
    port_security: bool = False
    backend: Backend = Backend.AUTO
    packet_filter: bool = True

    def rules(self) -> HostRules:
        """Return the packet filter's rules for a node without exposed addresses or owned ranges."""
        return HostRules(
            bridge=self.bridge,
            local_ranges=() if self.no_masq_local else None,
            control_ports=self.control_ports,
            router_port=self.router_port,
            pods_to_router=self.pods_to_router,
            expect_npc=self.expect_npc,
            docker_bridge=self.docker_bridge,
            port_security=self.port_security,
        )


class HostService:
    """The manager of one node's host. Run each object only once.

    ``addresses`` is None if allocation is off; only fixed addresses can then be exposed.
    ``unknown`` are addresses of the bridge that are outside of the range and have no record.
    ``on_links`` is called at the start, and when links of the host have changed.
    """

    def __init__(
        self,
        settings: HostSettings,
        addresses: Addresses | None = None,
        unknown: Iterable[IPv4Interface] = (),
        on_links: Callable[[], None] = lambda: None,
    ) -> None:
        self._settings = settings
        firewall = Firewall if settings.packet_filter else IdleFirewall
        self._firewall = firewall(settings.rules(), settings.backend)
        #: Packet filters of further bridges, run by others; :meth:`view` shows their problems.
        self.other_filters: list[Firewall] = []
        self._exposer = Exposer(settings.bridge, addresses, self._firewall, self._announce, unknown)
        self._owned = OwnedRanges()
        self._announcer = Announcer()
        self._wanted_ranges: list[tuple[int, int]] | None = None
        self._wanted_ports: Ports | None = None
        self._routers: tuple[tuple[str, int], ...] = ()
        self._around: BridgePorts | None = None
        self._netfilter = BridgeNetfilter()
        #: Links that use the bridge as their lower device, such as VLANs.
        self._stacked: tuple[str, ...] = ()
        self._lans = JoinedLans(settings.bridge, self._ports_changed)
        self._wishes = anyio.Event()
        self._on_links = on_links
        #: Number of settings of the bridge that had to be corrected.
        self.bridge_changes = 0

    # For the daemon ------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Install, watch and repair until cancelled. Never fails; :meth:`view` shows problems."""
        with closing(self._announcer), LinkEvents() as links:
            await self._adopt()
            async with anyio.create_task_group() as tasks:
                await tasks.start(self._firewall.run)
                tasks.start_soon(self._follow_wishes)
                tasks.start_soon(self._lans.run)
                tasks.start_soon(self._follow_owners)
                task_status.started()
                await self._follow_bridge(links)

    def set_local_ranges(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Set the address ranges (start, end; end exclusive) that this peer owns; applied soon.

        Does nothing without ``no_masq_local``.
        """
        if self._settings.no_masq_local:
            self._wanted_ranges = list(ranges)
            self._wishes.set()

    def set_ports(self, ports: Ports) -> None:
        """Set the containers by the host ends of their links; applied soon."""
        self._wanted_ports = ports
        self._wishes.set()

    def set_routers(self, neighbours: Iterable[tuple[str, int]]) -> None:
        """Set the addresses and ports of the neighbours' routers; applied soon."""
        usual = self._settings.router_port
        routers = tuple(sorted({each for each in neighbours if each[1] not in (0, usual, 0xFFFF)}))
        if routers != self._routers:
            self._routers = routers
            self._wishes.set()

    @property
    def filters_packets(self) -> bool:
        """Whether the node manages the host's packet filter."""
        return self._settings.packet_filter and self._settings.backend is not Backend.NONE

    def rules_for(self, bridge: str, gateway: Exposed) -> HostRules:
        """Return the rules for a further bridge, whose containers must not reach routers either."""
        settings = self._settings
        return HostRules(
            bridge,
            (gateway,),
            control_ports=(),  # the node's own table closes these
            router_port=settings.router_port,
            pods_to_router=settings.pods_to_router,
        )

    async def rules_applied(self) -> None:
        """Wait until the node's own rules have been applied; for ever if they never are."""
        await self._firewall.applied.wait()

    async def apply_ports(self, ports: Ports) -> None:
        """Put the rules for these containers in force now, before their programs start.

        Raises:
            NftError: the packet filter refused; it tries again by itself.
        """
        await self._firewall.change_ports(ports)

    # For the API ---------------------------------------------------------------------------------

    @property
    def exposed(self) -> list[Exposed]:
        """The exposed addresses."""
        return self._exposer.exposed

    async def expose(
        self, specs: Iterable[AddressSpec], *, masquerade: bool = True
    ) -> list[IPv4Interface]:
        """Expose addresses, as :meth:`Exposer.expose`."""
        return await self._exposer.expose(specs, masquerade=masquerade)

    async def expose_address(self, address: IPv4Interface, *, masquerade: bool = True) -> None:
        """Expose one certain address, as :meth:`Exposer.expose_address`."""
        await self._exposer.expose_address(address, masquerade=masquerade)

    async def hide(self, specs: Iterable[AddressSpec]) -> list[IPv4Interface]:
        """Hide addresses, as :meth:`Exposer.hide`."""
        return await self._exposer.hide(specs)

    async def hide_address(self, address: IPv4Interface) -> None:
        """Hide one certain address, as :meth:`Exposer.hide_address`."""
        await self._exposer.hide_address(address)

    def view(self) -> HostView:
        """Return the present state for status, report and metrics; never waits."""
        counted = self._firewall.statistics
        filters = (self._firewall, *self.other_filters)
        found = [
            NodeWarning(WarningCode.PACKET_FILTER_FAILED, f"packet filter: {each.problem}")
            for each in filters
            if each.problem
        ]
        if any(each.is_contested for each in filters):
            found.append(
                NodeWarning(WarningCode.PACKET_FILTER_CONFLICT, f"packet filter: {CONTESTED}")
            )
        if self._netfilter.problem:
            found.append(NodeWarning(WarningCode.BRIDGE_NETFILTER_MISSING, self._netfilter.problem))
        return HostView(
            exposed=tuple(str(each.address) for each in self.exposed),
            counters={
                "reconciles": counted.reconciles,
                "restored": counted.restored,
                "failures": counted.failures,
                "bridge_changes": self.bridge_changes,
                "loops": self._lans.loops,
            },
            warnings=(
                *dict.fromkeys(found),
                *warnings_of(self._settings.bridge),
                *self._lans.warnings(),
                *self._exposer.warnings(),
            ),
        )

    # ---------------------------------------------------------------------------------------------

    async def _adopt(self) -> None:
        """Take over rules and addresses of the previous process before anything is replaced."""
        try:
            rules = self._firewall.rules
            listing = await nft.list_table(ruleset.FAMILY, rules.table)
            ports = BridgePorts(self._settings.bridge)
            await anyio.to_thread.run_sync(ports.refresh, None)
            self._firewall.preset(**_around(ports))
            plain = [str(each) for each in nft.elements(listing, ruleset.PLAIN_SET)]
            await self._exposer.adopt(plain)
            if self._settings.no_masq_local:
                networks = nft.networks(listing, ruleset.LOCAL_SET)
                self._owned.start_with(networks)
                self._firewall.preset(local_ranges=self._owned.networks)
        except PlatformError as err:
            log.warning("state of the last run not taken over", extra=kv(err=str(err)))

    async def _follow_bridge(self, links: LinkEvents) -> None:
        started = False
        has_news = True
        while True:
            patience_s = _PATIENCE_S
            try:
                found = await anyio.to_thread.run_sync(self._settle)
                if has_news:
                    self._on_links()
                    has_news = False
                if found is not None and not started:
                    await self._exposer.restore()
                    started = True
                elif found is not None:
                    await self._exposer.follow(found)
            except (NetlinkError, NftError) as err:
                log.error("bridge not configured", extra=kv(err=str(err)))
                patience_s = _RETRY_S
            looked_at = anyio.current_time()
            with anyio.move_on_after(patience_s):
                await links.wait()
                has_news = True
                await anyio.sleep(_SETTLE_S)
                await anyio.sleep_until(looked_at + _LOOK_S)

    def _settle(self) -> bridges.BridgeState | None:
        """Correct the bridge's settings; return its former state, None without a bridge. Blocks."""
        bridge = self._settings.bridge
        self._netfilter.settle()
        if self._stacked:
            bridges.refuse_advertisements_by(self._stacked)
        before = bridges.read(bridge)
        if before is None or before.kind != "bridge":
            return None
        if before.port_hairpin:
            log.warning(f'Hairpin mode enabled on "{PORT}"')  # noqa: G004  the text of Weave Net
        changed = bridges.settle(bridge, before)
        if changed:
            self.bridge_changes += len(changed)
            log.info("bridge configured", extra=kv(reason=", ".join(changed)))
        return before

    async def _follow_wishes(self) -> None:
        while True:
            await self._wishes.wait()
            self._wishes = anyio.Event()
            try:
                if (ranges := self._wanted_ranges) is not None:
                    self._wanted_ranges = None
                    if (delta := self._owned.change(ranges)) is not None:
                        await self._firewall.change_local_ranges(delta)
                if self._routers != self._firewall.rules.other_routers:
                    await self._firewall.change(other_routers=self._routers)
                if (around := self._around) is not None:
                    self._around = None
                    await self._follow_ports(around)
                if (ports := self._wanted_ports) is not None:
                    self._wanted_ports = None
                    await self._firewall.change_ports(ports)
                    in_use = [each for port in ports.values() for each in port.addresses]
                    await self._exposer.drop_outdated(in_use)
            except NftError as err:  # the packet filter tries again by itself
                log.error("packet filter not changed", extra=kv(err=str(err)))
            except WeftError as err:
                log.warning("address of the bridge not given up", extra=kv(err=str(err)))

    async def _follow_owners(self) -> None:
        """Give up addresses of the bridge that peers report to belong to others."""
        while True:
            await anyio.sleep(_OWNERS_S)
            try:
                await self._exposer.leave_to_others()
            except WeftError as err:
                log.warning("address of the bridge not given up", extra=kv(err=str(err)))

    def _ports_changed(self, ports: BridgePorts) -> None:
        self._around = ports
        self._wishes.set()

    async def _follow_ports(self, ports: BridgePorts) -> None:
        """Apply changed ports of the bridge to the packet filter.

        Containers' router advertisements are then refused wherever they could reach hosts.
        """
        self._stacked = tuple(ports.stacked.values())
        try:
            await anyio.to_thread.run_sync(bridges.refuse_advertisements_by, self._stacked)
        except NetlinkError as err:
            log.warning("router advertisements not refused", extra=kv(err=str(err)))
        wanted = _around(ports)
        rules = self._firewall.rules
        if any(getattr(rules, name) != value for name, value in wanted.items()):
            await self._firewall.change(**wanted)
            await self._firewall.look()

    def _announce(self, interface: str, address: IPv4Interface) -> None:
        try:
            sock = announcing_socket(interface)
        except NetlinkError as err:  # the interface is gone, and nobody is left to tell
            log.debug("address not announced", extra=kv(addr=str(address), err=str(err)))
            return
        frame = gratuitous_arp(Mac(sock.getsockname()[4]), address.ip)
        self._announcer.announce(interface, sock, [frame])


def _around(ports: BridgePorts) -> dict[str, Any]:
    """Return the fields of :class:`HostRules` that depend on the bridge's ports."""
    found = sorted(ports.ports.values(), key=lambda port: port.name)
    return {
        "joined": tuple(port.other or port.name for port in found if port.role is Role.CABLE),
        "foreign_ports": tuple(port.name for port in found if port.role is not Role.CABLE),
        "uplinks": tuple(port.name for port in found if port.role is Role.UPLINK),
    }
