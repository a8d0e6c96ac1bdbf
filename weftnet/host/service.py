"""The service through which the daemon manages its host: bridge, addresses and packet filter.

Other parts of the node pass their desired state to :class:`HostService`, such as the containers and
their published ports. The service derives the firewall rules from that state and
keeps them applied.

Call all methods on the service's own event loop. Stopping the service changes nothing on the host,
so containers and host stay connected without the daemon. :mod:`weftnet.control.reset` removes
everything.

Ref: docs/protocol/packet-filter.md#layout, #exposed-addresses,
docs/protocol/packet-filter.md#tables, #bridged-frames.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Collection, Container, Iterable, Set
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, ip_network
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError, NftError, PlatformError
from weftnet.base.ip import Family, Interface, Network
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.user_namespace import in_user_namespace
from weftnet.contract.networks import NamedNetwork
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host import bridge as bridges
from weftnet.host.addresses.environment import ReadUse
from weftnet.host.addresses.isolated import ring_addresses_in_networks
from weftnet.host.addresses.reconciler import AnnounceToPeers, BridgeAddresses
from weftnet.host.firewall import missing_parts, ruleset
from weftnet.host.firewall.bridge_netfilter import BridgeNetfilter
from weftnet.host.firewall.firewall import uninstall
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ports import Port, Ports, Published
from weftnet.host.firewall.publisher import Publisher
from weftnet.host.firewall.reconciler import FirewallKeeper
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.firewall.third_party import BACKEND_VARIABLE, Backend
from weftnet.host.lans.bridge_ports import BridgePort, BridgePorts, Role
from weftnet.host.lans.joined_lans import JoinedLans
from weftnet.host.needed_settings import warnings_of
from weftnet.ipam.address import Range
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import Allocation
from weftnet.linux.devices import PORT
from weftnet.linux.event_socket import watch_rtnetlink
from weftnet.linux.link_events import link_groups
from weftnet.linux.packet_filter import nft, nft_parts
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

_DEBOUNCE_S: Final = 0.05
#: Shortest time between two checks of the bridge, since links change with every container.
_CHECK_MIN_S: Final = 0.5
#: Longest time between two checks of the bridge, since the kernel does not report changed sysctls.
_CHECK_MAX_S: Final = 20.0
_REFUSING: Final = (
    "remove that cause, since the node attaches no container until its rules are applied; to run "
    f"without their protection, set {BACKEND_VARIABLE}=none"
)
_UNSECURED: Final = (
    f"the node attaches no container; {missing_parts.REMEDY}, or launch without --port-security"
)
_CONFLICT: Final = NodeWarning(
    WarningCode.PACKET_FILTER_CONFLICT,
    "packet filter: another program keeps reverting the node's rules",
    "to see which one, run: nft monitor",
)


class HostView(msgspec.Struct, frozen=True):
    """The state of :class:`HostService` at one moment.

    ``exposed`` are the bridge's own addresses with prefix lengths, and ``closed`` are those among
    them that are closed gateways. ``counters`` maps names to values for the metrics.
    """

    exposed: tuple[str, ...]
    counters: dict[str, int]
    warnings: tuple[NodeWarning, ...] = ()
    closed: tuple[str, ...] = ()


class HostSettings(msgspec.Struct, frozen=True):
    """The node's options for its host. ``fixed`` has those that go into the packet filter's rules.

    If ``packet_filter`` is false, another program manages the packet filter, and the node does not
    touch it. With ``is_routable``, as on Kubernetes, the gateways that the node makes are open.
    """

    fixed: HostRules = HostRules()
    backend: Backend = Backend.AUTO
    packet_filter: bool = True
    plan: AddressPlan = IPV4_ONLY
    is_routable: bool = False

    @classmethod
    def of(
        cls, options: ControlOptions, plan: AddressPlan, control_ports: tuple[int, ...]
    ) -> HostSettings:
        """Read the settings from a node's options and the environment."""
        fixed = HostRules(
            bridge=options.bridge,
            router_port=options.port,
            control_ports=control_ports,
            no_masq_local=options.no_masq_local,
            no_masq_cidrs=tuple(map(ip_network, options.no_masq_cidrs.replace(",", " ").split())),
            expect_npc=options.expect_npc,
            pods_to_router=options.allow_pods_to_router,
            docker_bridge=options.docker_bridge,
            docker_driver=not (options.no_docker_plugin or options.kubernetes),
            port_security=options.port_security,
            revoked_flows=options.kubernetes and not options.expect_npc,
        )
        backend = Backend.of(os.environ)
        return cls(fixed, backend, not options.no_packet_filter, plan, options.kubernetes)

    @property
    def bridge(self) -> str:
        """The name of the node's bridge."""
        return self.fixed.bridge

    @property
    def filters_packets(self) -> bool:
        """Whether the node manages the host's packet filter."""
        return self.packet_filter and self.backend is not Backend.NONE

    def rules(self) -> HostRules:
        """Return the packet filter's rules for a node without addresses or containers."""
        return replace(
            self.fixed,
            has_prefix=self.plan.prefix is not None,
            services_first=self.is_routable,
            rewrites=not in_user_namespace(),
        )


class HostService:
    """Manages the host of one node. Each object can be run only once.

    ``addresses`` is the allocator, or None if allocation is off. Only fixed addresses can then be
    exposed. ``unknown`` are addresses on the bridge that are outside the range and that the
    allocator has no record of. ``state`` stores the details of exposed addresses that must survive
    a reboot and that the allocator does not record.
    """

    def __init__(
        self,
        settings: HostSettings,
        addresses: IpamService | None = None,
        unknown: Iterable[IPv4Interface] = (),
        state: StateStore | None = None,
        *,
        read_use: ReadUse | None = None,
        announce_to_peers: AnnounceToPeers | None = None,
    ) -> None:
        self.settings = settings
        self._ranges = () if addresses is None else settings.plan.ranges(addresses.universe)
        self.filter = FirewallKeeper(settings.rules(), settings.backend)
        self._firewall = self.filter.own
        self.addresses = BridgeAddresses(
            settings.bridge,
            addresses,
            state,
            self._apply_bridge,
            self.require_rules,
            unknown,
            read_use,
            announce_to_peers,
            is_routable=settings.is_routable,
        )
        # Inputs of the packet filter; see _desired_rules.
        self._ports: Ports = {}
        self._admitted: dict[str, Port] = {}
        self._universe = None if addresses is None else addresses.universe
        self._publisher = Publisher(settings.bridge)
        self._other_ports: list[BridgePort] = []
        self._rules = Reconciler("apply the packet filter", self._apply_own, expected=(NftError,))
        self._bridge_check = Reconciler(
            "configure the bridge",
            self._check_bridge,
            interval_s=_CHECK_MAX_S,
            debounce_s=_DEBOUNCE_S,
            pause_s=_CHECK_MIN_S,
            retry_s=(_CHECK_MIN_S, _CHECK_MAX_S),
        )
        self._has_new_links = False
        self._advertisements = Reconciler(
            "refuse router advertisements",
            lambda: run_in_thread(bridges.refuse_advertisements_by, self._stacked),
        )
        self._bridge_index = 0
        #: The bridge as its last check has found it; None if it is missing.
        self._bridge_state: bridges.BridgeState | None = None
        self._netfilter = BridgeNetfilter()
        #: Indexes of links that use the bridge as their lower device, such as VLANs.
        self._stacked: tuple[int, ...] = ()
        self._lans = JoinedLans(settings.bridge, self._ports_changed)
        #: Emitted at the start, and when links or addresses of the host have changed.
        self.links_changed = Signal[[]]()
        self.links_changed.connect(self.addresses.reconcile_soon)
        self.links_changed.connect(self._rules.request)  # published ports follow the addresses
        #: Emitted when the result of :meth:`has_lan` may have changed.
        self.lans_changed = Signal[[]]()
        #: Emitted when the result of :meth:`can_isolate` may have changed.
        self.filter_changed = self._firewall.missing_changed
        self._firewall.restored.connect(self._publisher.rules_were_missing)
        self._firewall.restored.connect(self._rules.request)
        self.filter.changed.connect(self._rules.request)
        #: Number of settings of the bridge that had to be corrected.
        self.bridge_changes = 0

    # For the daemon ------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Install, watch and repair until cancelled. Never fails; :meth:`view` shows problems."""
        await self.addresses.adopt(*await self._read_previous())
        async with anyio.create_task_group() as tasks:
            if self.settings.filters_packets:
                await tasks.start(self.filter.run)
            elif self.settings.packet_filter:  # Only IPTABLES_BACKEND=none has switched it off.
                await uninstall(self.settings.bridge)
                log.info("packet filter not managed", extra=kv(reason=BACKEND_VARIABLE))
            try:
                await self._apply_own()
            except Exception:  # noqa: BLE001  the retry reports the error
                self._rules.request()
            tasks.start_soon(self._rules.run)
            tasks.start_soon(self._advertisements.run)
            await tasks.start(self._lans.run)
            await tasks.start(self.addresses.run)
            tasks.start_soon(self._watch_links)
            tasks.start_soon(partial(self._bridge_check.run, at_once=True))
            task_status.started()

    def set_ports(self, ports: Ports) -> None:
        """Set the host's containers, keyed by the name of each one's bridge port.

        Like the other setters, this returns at once, and the rules are updated in the background.
        """
        self._ports = dict(ports)
        self.addresses.set_ports(self._ports)
        self._rules.request()

    def set_stored_ports(self, ports: Ports) -> None:
        """Set the containers that were stored before a restart.

        Their rules then stay in place until :meth:`set_ports` supplies the current containers.
        """
        self._ports = dict(ports)

    def set_networks(
        self,
        enforced: Iterable[NamedNetwork],
        others: Iterable[NamedNetwork] = (),
        closed: frozenset[IPv4Address] = frozenset(),
        absent: Collection[Network] = (),
    ) -> None:
        """Set the networks of all hosts. :meth:`Isolation.of` describes the arguments."""
        if self._universe is not None:
            self.filter.set_isolation(
                Isolation.of(self.settings.plan, self._universe, enforced, others, closed, absent)
            )

    @asynccontextmanager
    async def admitting(self, name: str, port: Port) -> AsyncIterator[None]:
        """Apply a container's isolation rules before the ``with`` block creates its bridge port.

        The rules are removed when the block ends, unless :meth:`set_ports` now includes the port.

        Raises:
            ConfigError: the node does not manage the packet filter.
            NftError: the rules could not be applied.
        """
        known = self.filter.desired.isolation
        subnet = known and next(filter(None, map(known.subnet_of, port.addresses)), None)
        # Port security would drop the announcement of a further address, and count it as spoofed.
        is_secured = self.settings.fixed.port_security and self._ports.get(name, port) != port
        if not (subnet or (is_secured and port.mac)):
            yield
            return
        if subnet and not self.settings.filters_packets:
            raise ConfigError(
                f"cannot isolate the network {subnet}: this node does not manage the packet "
                f"filter; launch it without --no-packet-filter and {BACKEND_VARIABLE}=none, or use "
                'the network "weave"'
            )
        self._admitted[name] = port
        try:
            await self.require_rules(up_to_date=True)
            if subnet:
                parts = missing_parts.FOR_ISOLATION
                await self._require_parts(parts, "isolate", f"the network {subnet}")
            yield
        finally:
            self._admitted.pop(name, None)
            self._rules.request()

    def set_published(self, ports: Iterable[Published], source: str = "") -> None:
        """Replace all published ports of one source, such as a container runtime."""
        if (desired := tuple(ports)) != self._publisher.desired.get(source, ()):
            self._publisher.desired[source] = desired
            self._rules.request()

    async def apply_published(self) -> None:
        """Apply the rules for the published ports at once.

        Raises:
            ConfigError: the node does not manage the packet filter.
            NftError: the rules could not be applied; the reconciler tries again.
        """
        if not self.settings.filters_packets:
            raise ConfigError(
                "cannot publish ports: this node does not manage the packet filter; forward them "
                "with the program that does"
            )
        await self._apply_own()
        ports = self._publisher.desired.get("", ())
        needed = {nft_parts.FIB[Family.of(each.address)] for each in ports}
        await self._require_parts(needed, "publish", "ports")

    def has_lan(self) -> bool:
        """Return whether a port of the bridge leads to another bridge, or to other hosts."""
        return any(port.role is not Role.GUEST for port in self._other_ports)

    async def rules_applied(self) -> None:
        """Wait until the node's own rules have been applied. There is no timeout."""
        await self._firewall.applied.wait()

    def protection_problem(self) -> str:
        """Return why the node's own rules, or those of port security, are not applied; or ""."""
        own = self._firewall
        unsecured = missing_parts.port_security_problem(own.rules, own.missing)
        return f"packet filter: {own.problem}" if own.has_failed else unsecured

    def can_isolate(self) -> bool:
        """Return whether this node can keep its containers out of isolated networks."""
        return self.settings.filters_packets and Part.BRIDGE not in self._firewall.missing

    async def require_rules(self, *, up_to_date: bool = False) -> None:
        """Ensure that the node's own rules are applied. If the last attempt failed, retry now.

        With ``up_to_date``, also wait until the rules for the current containers are applied.

        Raises:
            NftError: the rules could not be applied.
        """
        if up_to_date or self.protection_problem():
            try:
                await self._apply_own()
            except NftError as err:
                reason = f"{err}; {_REFUSING}"
                raise NftError("apply", "the packet filter", reason, err.errno) from err
        if self.settings.fixed.port_security:
            await self._require_parts({Part.BRIDGE}, "enforce", "port security")

    async def apply_ports(self, ports: Ports) -> None:
        """Apply the rules for these containers at once, before their programs start.

        Raises:
            NftError: the rules could not be applied; the reconciler tries again.
        """
        self._ports = dict(ports)
        await self._apply_own()

    # For the API ---------------------------------------------------------------------------------

    @property
    def exposed(self) -> list[Exposed]:
        """The exposed addresses."""
        return self._routed(self.settings.bridge)

    def view(self) -> HostView:
        """Return the current state for status, report and metrics; never waits."""
        firewalls, own, counted = self.filter.firewalls, self._firewall, self._firewall.statistics
        found = []
        if own.problem:
            text = f"packet filter: {own.problem}"
            remedy = _REFUSING if own.has_failed else ""
            found.append(NodeWarning(WarningCode.PACKET_FILTER_FAILED, text, remedy))
        if text := missing_parts.port_security_problem(own.rules, own.missing):
            found.append(NodeWarning(WarningCode.PACKET_FILTER_FAILED, text, _UNSECURED))
        found += missing_parts.warnings(self._firewall.missing)
        for deny in dict.fromkeys(deny for each in firewalls.values() for deny in each.denies):
            text = f"packet filter: {deny.chain}: {deny.detail}"
            found.append(NodeWarning(WarningCode.PACKET_FILTER_DENY, text, deny.remedy))
        if any(each.has_conflict for each in firewalls.values()):
            found.append(_CONFLICT)
        if in_user_namespace():
            text = "in a user namespace, the node has neither fast path nor flow cache"
            if self.settings.plan.prefix is not None:
                text += ", and with IPv6 receives the multicast of all groups"
            found.append(NodeWarning(WarningCode.USER_NAMESPACE, text))
        if self._netfilter.problem:
            found.append(self._netfilter.problem)
        return HostView(
            exposed=tuple(str(each.address) for each in self.exposed),
            closed=tuple(str(each.address) for each in self.exposed if not each.is_open),
            counters={
                "reconciles": counted.reconciles,
                "restored": counted.restored,
                "failures": counted.failures,
                "bridge_changes": self.bridge_changes,
                "loops": self._lans.loops,
            },
            warnings=(
                *found,
                *warnings_of(self.settings.bridge, self._families(), routes=self._routes()),
                *self._lans.warnings(),
                *self.addresses.warnings(),
                *(
                    NodeWarning(
                        WarningCode.PACKET_FILTER_FAILED,
                        f"packet filter of bridge {bridge}: {each.problem}",
                        subject=bridge,
                    )
                    for bridge, each in firewalls.items()
                    if each.problem and each is not own
                ),
            ),
        )

    # ---------------------------------------------------------------------------------------------

    async def _require_parts(self, parts: Set[Part], operation: str, subject: str) -> None:
        """Raise NftError if the kernel lacks any of these parts of nftables."""
        if self._firewall.missing & parts:
            await self._firewall.probe_missing()
        if missing := self._firewall.missing & parts:
            reason = f"{nft_parts.describe(missing)}; {missing_parts.REMEDY}"
            raise NftError(f"cannot {operation}", subject, reason)

    def _routed(self, bridge: str) -> list[Exposed]:
        return [
            Exposed(address, masquerade, self.addresses.is_open(bridge, address))
            for address, masquerade in list(self.addresses.routed[bridge].items())
        ]

    def _routes(self) -> bool:
        """Return whether containers may send or receive packets through the host's routing."""
        # A host without containers is exposed for its own programs, unless it does not masquerade.
        routed = self.addresses.routed.values()
        return bool(
            any(self._ports or not masquerade for each in routed for masquerade in each.values())
            or self.addresses.networks.joined
            or self.filter.desired.outbound
            or any(self._publisher.desired.values())
            or (
                self.filter.desired.has_docker and self._ports
            )  # Outbound access uses a Docker bridge.
        )

    def _families(self) -> list[Family]:
        """List the families that containers get, or in which the host is exposed."""
        used = {*self.settings.plan.families, *(Family.of(each.address) for each in self.exposed)}
        return [each for each in Family if each in used]

    def _desired_rules(self) -> HostRules:
        """Return the desired state of the packet filter for the node's own bridge."""
        others = sorted(self._other_ports, key=lambda port: port.name)
        joined = self.addresses.networks.joined.values()
        return replace(
            self.filter.desired,
            exposed=tuple(self.exposed),
            ranges=self._ranges,
            mac=self._bridge_state.mac if self._bridge_state else "",
            ports={**self._ports, **self._admitted},
            network_addresses=tuple(address for each in joined for address in each.own),
            anycast=tuple(filter(None, (each.network.gateway for each in joined if each.anycast))),
            joined=tuple(port.other or port.name for port in others if port.role is Role.JOIN),
            unmanaged_ports=tuple(port.name for port in others if port.role is not Role.JOIN),
            uplinks=tuple(port.name for port in others if port.role is Role.UPLINK),
        )

    async def _apply_own(self) -> None:
        if self.settings.filters_packets:
            async with self._publisher.applying() as published:
                await self.filter.apply(replace(self._desired_rules(), published=published))

    async def _apply_bridge(self, bridge: str) -> None:
        """Apply the rules of the node's bridge or of a bridge that the user created.

        A user's bridge needs rules too, so that its containers cannot reach the routers' ports.
        """
        if bridge == self.settings.bridge:
            await self._apply_own()
        elif self.settings.filters_packets:
            rules = HostRules(
                bridge,
                tuple(self._routed(bridge)),
                control_ports=(),  # The table of the node's own bridge already protects the API.
                router_port=self.settings.fixed.router_port,
                pods_to_router=self.settings.fixed.pods_to_router,
            )
            await self.filter.apply(rules)

    async def _read_previous(self) -> tuple[dict[Interface, bool | None], list[Interface]]:
        """Read back the state in the previous process's rules, before those rules are replaced.

        Return the bridge's addresses, each mapped to whether it is masqueraded. That value is None
        if the rules cannot be read. Also return the addresses that are closed gateways.
        """
        present: tuple[Interface, ...] = ()
        try:
            table = ruleset.table_name(self.settings.bridge)
            ports = BridgePorts(self.settings.bridge)
            await run_in_thread(ports.refresh, None)
            self._other_ports = list(ports.ports.values())
            state = await run_in_thread(bridges.read, self.settings.bridge)
            if state is not None and state.kind == "bridge":
                self._bridge_state = state  # The first rules need its MAC address.
            present = () if state is None else state.addresses
            plain: list[str] = []
            closed: list[str] = []
            for family in set(map(Family.of, present)):
                listing = await nft.list_table(family.nft, table)
                plain += map(str, nft.elements(listing, ruleset.PLAIN_SET))
                closed += map(str, nft.elements(listing, ruleset.CLOSED_SET))
        except PlatformError as err:
            log.warning("state of the previous process not taken over", extra=kv(err=str(err)))
            return dict.fromkeys(present), []
        gateways = [each for each in present if str(each.ip) in closed]
        return {each: str(each.ip) not in plain for each in present}, gateways

    async def _watch_links(self) -> None:
        def request_check() -> None:
            self._has_new_links = True
            self._bridge_check.request()

        name = "watch the host's links"
        groups = link_groups(ipv6=self.settings.plan.prefix is not None)
        await watch_rtnetlink(name, groups, request_check, pause_s=_DEBOUNCE_S, program=())

    async def _check_bridge(self) -> None:
        """Repair the bridge, and report its state to the subscribers even if the repair fails."""
        has_new_links, self._has_new_links = self._has_new_links, False
        before = self._bridge_state
        try:
            await run_in_thread(self._repair_bridge)
        finally:
            self.addresses.set_bridge(state := self._bridge_state)
            if state and (before is None or before.mac != state.mac):
                self._rules.request()
            if has_new_links:
                self.links_changed.emit()

    def _repair_bridge(self) -> None:
        """Read the bridge's state, and correct its settings."""
        bridge = self.settings.bridge
        self._netfilter.repair()
        before = bridges.read(bridge)
        self._bridge_state = before = before if before and before.kind == "bridge" else None
        if self._stacked:
            bridges.refuse_advertisements_by(self._stacked)
        if before is None:
            return
        if before.index != self._bridge_index:
            bridges.ignore_link_local(before.index)
            self._bridge_index = before.index
        if before.port_hairpin:
            log.warning(f'Hairpin mode enabled on "{PORT}"')  # noqa: G004  the text of Weave Net
        has_ipv6 = self.settings.plan.prefix is not None or Family.IPV6 in self._families()
        changed = bridges.repair(bridge, before, Family if has_ipv6 else [Family.IPV4])
        if changed:
            self.bridge_changes += len(changed)
            log.info("bridge configured", extra=kv(reason=", ".join(changed)))

    def _ports_changed(self, ports: BridgePorts) -> None:
        self._other_ports = list(ports.ports.values())
        self._stacked = tuple(ports.stacked)
        self._advertisements.request()
        self._rules.request()
        self.lans_changed.emit()


def make_host(
    options: ControlOptions,
    plan: AddressPlan,
    ipam: IpamService | None,
    state: StateStore,
    control_ports: tuple[int, ...],
    *,
    read_use: ReadUse,
    announce_to_peers: AnnounceToPeers,
) -> HostService:
    """Create a node's host service.

    Call this before ``ipam`` runs. A running allocator records all addresses of the bridge, so it
    would be too late to find out which of them had no record.
    """
    settings = HostSettings.of(options, plan, control_ports)
    if ipam is None:
        return HostService(
            settings, state=state, read_use=read_use, announce_to_peers=announce_to_peers
        )
    records, universe = IpamStore(state), cidr_of(ipam.universe).range
    identity = records.identity()
    is_same_range = identity is not None and identity.universe == universe
    unknown = [
        IPv4Interface((each.addr, each.prefix_len))
        for each in ring_addresses_on_bridge(options.bridge, plan, universe)
        if not universe.contains(ipam.ring_address(IPv4Address(each.addr)))
        and not (is_same_range and records.ident_at(each.addr))
    ]
    return HostService(
        settings, ipam, unknown, state, read_use=read_use, announce_to_peers=announce_to_peers
    )


def ring_addresses_on_bridge(
    bridge: str, plan: AddressPlan, universe: Range, gateways: Container[int] = ()
) -> list[Allocation]:
    """Return the ring addresses on the node's bridge, which the allocator needs at its start.

    A ring address is the IPv4 address under which IPAM records an address of either family. The
    ``gateways`` of isolated networks are left out, because every host has them. A gateway is
    included only if this host is exposed at that address.
    """
    state = bridges.read(bridge)
    found = dict.fromkeys(
        ring_address
        for each in (() if state is None else state.addresses)
        if (ring_address := plan.ring_address(each))
        and (ring_address == each or universe.contains(int(ring_address)))
    )
    return [
        Allocation(int(each.ip), each.network.prefixlen, EXPOSE_IDENT, is_container=False)
        for each in found
        if each.network.prefixlen
    ] + [
        each
        for each in ring_addresses_in_networks(bridge, plan, universe)
        if each.addr not in gateways
    ]
