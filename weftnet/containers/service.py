"""The container subsystem of a node: this module creates its parts, connects and runs them."""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Iterable
from contextlib import ExitStack, closing
from functools import partial
from ipaddress import IPv4Address
from typing import Final

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address, Family
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.containers.address_release import AttachmentReleases, CheckAlive
from weftnet.containers.allocations import OtherIpams
from weftnet.containers.attachments import Attachments, AttachmentsView
from weftnet.containers.foreign_routes import ForeignRoutes
from weftnet.containers.interfaces import Attacher
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.containers.liveness.sources import sockets_of
from weftnet.containers.local_networks import NetworkReferences
from weftnet.containers.mac_announcer import MacAnnouncer
from weftnet.containers.mtus import MtuKeeper
from weftnet.containers.persistent.entries import EntryStore
from weftnet.containers.persistent.operations import PersistentAttachments
from weftnet.containers.records import Attachment, AttachmentStore, has_link
from weftnet.containers.recovery import Recovered, Recovery, prepare
from weftnet.containers.registry import ports_of
from weftnet.containers.watch import PortWatch
from weftnet.host.addresses.environment import Use
from weftnet.host.addresses.reconciler import AnnounceToPeers
from weftnet.host.files import HostFiles
from weftnet.host.firewall.ports import Ports, Published
from weftnet.host.service import HostService
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.service import IpamService
from weftnet.linux.devices import index_of
from weftnet.linux.links import find_link
from weftnet.linux.routes import list_routes
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.networks.service import NetworkService
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore

_RETRY_S: Final = (1.0, 5.0)
_NO_MAC: Final = "00:00:00:00:00:00"


def find_containers(
    state: StateStore, bridge: str, has_flow_cache: Callable[[], bool], held: ExitStack
) -> Recovered:
    """Find the existing attachments, before IPAM is restored. Blocks; raises as :func:`prepare`."""
    attacher = held.enter_context(closing(Attacher(has_flow_cache)))
    found = prepare(AttachmentStore(state), attacher, bridge, IpamStore(state).ident_at)
    entries = found.persistent = EntryStore(state).load()
    # a persistent attachment keeps its record while the container is stopped
    found.alive += [entries[one.key].revived(one) for one in found.gone if one.key in entries]
    found.gone = [one for one in found.gone if one.key not in entries]
    return found


class ContainerService:
    """The container subsystem of a node. Call :meth:`run` only once.

    ``found`` has the attachments that existed when the node started. For ``router_answers``, see
    :class:`MacAnnouncer`.
    """

    def __init__(
        self,
        options: ControlOptions,
        found: Recovered,
        state: StateStore,
        ipam: IpamService | None,
        host_service: HostService,
        other_ipams: OtherIpams,
        router_answers: Callable[[], bool],
        clock: Callable[[], float] = time.monotonic,
        networks: NetworkService | None = None,
        *,
        default_mtu: Callable[[], int],
        announce_to_peers: AnnounceToPeers | None = None,
    ) -> None:
        own_bridge = self.bridge = options.bridge
        self._found = found
        #: The records on disk before recovery.
        self.stored = found.store.load()
        #: Set once the router has made the bridge.
        self.bridge_ready = anyio.Event()
        # With Kubernetes network policy, an attach need not wait for the packet filter's rules for
        # its bridge port. The policy controller delays the pod's start until the rules are applied,
        # and does so for many pods at once.
        awaits_ports = options.port_security and (options.expect_npc or not options.kubernetes)
        attachments = self.attachments = Attachments(
            found.store,
            found.attacher,
            ipam,
            other_ipams,
            HostFiles.of(options.host_root, options.proc_path),
            legacy_names=options.legacy_veth_names,
            require_rules=partial(host_service.require_rules, up_to_date=awaits_ports),
            admitting=host_service.admitting,
            announce_to_peers=announce_to_peers,
            bridge=own_bridge,
            networks=networks,
        )
        registry, host = attachments.registry, attachments.host
        liveness = self.liveness = ContainerLiveness(clock)
        entries = found.persistent
        on_bridge = host_service.addresses
        #: None without IPAM, and on Kubernetes.
        self.networks: NetworkReferences | None = None
        if networks is not None:
            self.networks = NetworkReferences(networks, attachments, on_bridge)
        self.persistent = PersistentAttachments(
            attachments, EntryStore(state), entries, liveness, on_bridge.attaching, self.networks
        )
        checked: Container[str] = ()
        if ipam is not None:
            stored, sockets = IpamStore(state).containers(), sockets_of(host.files)
            checked = CheckAlive(ipam, stored, liveness, sockets, registry.has_ident).idents
        self.ports = PortWatch(registry, host, attachments.duplicates)
        self.ports.presence_changed.connect(self.persistent.ports_changed)
        if ipam is not None:
            ipam.duplicates.has_ended = self.ports.has_ended
            self.ports.presence_changed.connect(lambda _keys: ipam.recheck_duplicates())
        self.releases = AttachmentReleases(attachments, liveness, checked, entries, self.ports)
        self._announcer = MacAnnouncer(own_bridge, self._macs_to_announce, router_answers)
        adopted = (each.host_ifname for each in found.alive if each.key in found.adopted)
        network_of = (lambda _: None) if networks is None else networks.network_of
        self.mtus = MtuKeeper(registry, host, state, own_bridge, adopted, default_mtu, network_of)
        #: Name → index of each bridge that containers are on.
        self._bridges: dict[str, int] = {}
        self._host_service = host_service
        #: The published ports of each source, including those of disconnected containers.
        self._published: dict[str, list[Published]] = {}
        self._has_withheld = False
        registry.watch(self._set_ports)
        self.ports.presence_changed.connect(self._ports_changed)
        _follow_fixed_ipv6(host_service, attachments, ipam)
        # Give the host service the stored bridge ports and published ports now. Otherwise networks
        # would not be isolated, and published ports would be closed, until recovery is over.
        host_service.set_stored_ports(ports_of(found.alive))
        self._follow_published()
        host_service.links_changed.connect(self.links_changed)
        self.persistent.gateway_left.connect(host_service.addresses.reconcile_soon)

    def _macs_to_announce(self) -> list[bytes]:
        return [
            bytes.fromhex(record.mac.replace(":", ""))
            for record in self.attachments.registry.by_bridge.find(self.bridge)
            if record.mac and not self._has_yielded_mac(record)
        ]

    def _has_yielded_mac(self, record: Attachment) -> bool:
        """Return whether an ended or disconnected container's MAC address is at another host."""
        is_shared = record.mac in self.attachments.duplicates.mac_users
        return is_shared and not self.ports.is_connected(record)

    def _set_ports(self, ports: Ports) -> None:
        """Give the packet filter the ports. It drops their MAC addresses on all other ports."""
        by_mac = self.attachments.registry.by_mac
        shared = (one for mac in self.attachments.duplicates.mac_users for one in by_mac.find(mac))
        yielded = (one.host_ifname for one in shared if self._has_yielded_mac(one))
        without = {name: replace(ports[name], mac=_NO_MAC) for name in yielded}
        self._host_service.set_ports({**ports, **without} if without else ports)

    def set_published(self, ports: Iterable[Published], source: str = "") -> None:
        """Replace the published ports of one source, such as a container runtime.

        The ports of a disconnected container are withheld, since they would lead to the other one.
        """
        self._published[source] = every = list(ports)
        down = filter(None, map(self.attachments.registry.at_port, self.ports.duplicates))
        lost = {address.ip for record in down for address in record.addresses}
        self._host_service.set_published((one for one in every if one.address not in lost), source)

    def _ports_changed(self, _keys: object) -> None:
        withholds = bool(self.ports.duplicates or self.attachments.duplicates.mac_users)
        if withholds or self._has_withheld:
            self._set_ports(self.attachments.registry.ports())
            for source, ports in self._published.items():
                self.set_published(ports, source)
        self._has_withheld = withholds

    def _follow_published(self) -> None:
        """Publish the TCP and UDP ports of the stored records, and later those of the registry."""
        registry, references = self.attachments.registry, self.networks
        others = self.attachments.allocations.other_ipams
        ports: list[Published] = []

        def publish() -> None:
            self.set_published(ports if references is None else references.with_return_paths(ports))

        def read(records: list[Attachment]) -> None:
            ports[:] = others.published_ports(records)
            publish()

        read(self.stored)
        registry.follow(lambda record: any(others.published_ports([record])), read)
        if references is not None:
            references.service.changed.connect(publish)

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Work until cancelled. The task counts as started when containers can be attached."""
        allocations = self.attachments.allocations
        await allocations.other_ipams.release_earlier_boots(allocations.allocator)
        recovery = Recovery(self._found, self.attachments, self.releases.release_further)
        retries = Reconciler(
            "finish the recovery of containers", recovery.reconcile, retry_s=_RETRY_S
        )
        try:
            await recovery.reconcile()
        except WeftError:
            retries.request()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(retries.run)
            tasks.start_soon(self.ports.run)
            tasks.start_soon(self.liveness.run)
            tasks.start_soon(keep_running, "announce containers", self._announcer.run)
            task_status.started()

    async def maintain(self) -> None:
        """Keep containers at the MTU of new ones, and attach restarted ones, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.mtus.run)
            await self.bridge_ready.wait()
            if self.networks is not None:
                tasks.start_soon(self.networks.run)
                routes = ForeignRoutes(self.networks.service, self.attachments, self.bridge)
                tasks.start_soon(routes.run)
            await self.persistent.run()

    def peers_changed(self, reachable: frozenset[bytes]) -> None:
        """Announce the containers' MAC addresses if one of the reachable routers is new."""
        self._announcer.peers_changed(reachable)
        self.attachments.duplicates.recheck()

    def router_started(self) -> None:
        """Handle a new router, which may have recreated the bridge without its ports."""
        self.bridge_ready.set()
        self._announcer.router_started()
        self.ports.request_check()
        self.mtus.request_check()

    def view(self) -> AttachmentsView:
        """Return the numbers of attachments and operations, with all warnings about them."""
        view, repairs, persistent = self.attachments.view(), self.ports.repairs, self.persistent
        now = time.monotonic()
        warnings = (*repairs.warnings(now), *self.mtus.warnings(), *persistent.warnings())
        warnings += tuple(self.attachments.duplicates.warnings())
        attached = view.attached - len(persistent.stopped())
        return replace(view, attached=attached, repairs=repairs.count, warnings=warnings)

    def links_changed(self) -> None:
        """Handle a change of links or addresses. If a bridge is new, check all ports."""
        found = {name: index_of(name) for name in self.attachments.registry.by_bridge}
        if any(index not in (0, self._bridges.get(name)) for name, index in found.items()):
            self.ports.request_check()
        self._bridges = found
        self.persistent.links_changed()


def _follow_fixed_ipv6(
    host: HostService, attachments: Attachments, ipam: IpamService | None
) -> None:
    """Keep IPAM's list of fixed IPv6 addresses up to date."""
    registry, others = attachments.registry, attachments.allocations.other_ipams

    has_prefix = ipam is not None and ipam.plan.prefix is not None
    mapped = ipam.plan.mapped(ipam.universe) if ipam is not None and has_prefix else ()
    #: The attachments with an IPv6 address that corresponds to no address of the allocation range.
    #: Such an address may still be allocated from a network's own (custom) subnet, so fixed_ipv6()
    #: decides whether it counts as fixed.
    candidates: list[Attachment] = []

    def list_fixed_ipv6(*_: object) -> None:
        if ipam is not None:
            exposed = ((EXPOSE_IDENT, each.address) for each in host.exposed)
            further = (*exposed, *others.ipv6_addresses())
            ipam.set_fixed_ipv6(attachments.allocations.fixed_ipv6(candidates, further))

    def is_candidate(record: Attachment) -> bool:
        return any(each.version == 6 and each.ip not in mapped for each in record.addresses)

    def keep(records: list[Attachment]) -> None:
        candidates[:] = records

    host.links_changed.connect(list_fixed_ipv6)
    registry.follow(is_candidate, keep)
    registry.watch(list_fixed_ipv6)


async def gateway_use(attachments: Attachments, bridge: str, ring_address: IPv4Address) -> Use:
    """Return whether a container on ``bridge`` routes through ``ring_address``, in either family.

    Both the records and the containers' own routes count, because a route that was added by hand
    inside a container is in no record.
    """
    plan = attachments.allocations.mapping.plan
    addresses: set[Address] = (
        {ring_address} if plan.prefix is None else {ring_address, plan.mapped(ring_address)}
    )
    records = [record for record in attachments.registry.records if record.bridge == bridge]
    # a CNI network may have its gateway outside of its own subnet
    if any(route.gateway in addresses for record in records for route in record.routes):
        return Use.USED
    near = [
        record
        for record in records
        if any(gateway in own.network for own in record.addresses for gateway in addresses)
    ]
    uses = (_read_use(attachments.host.files, one, addresses) for one in near if has_link(one))
    return await attachments.host.run(
        lambda: next((each for each in uses if each is not Use.UNUSED), Use.UNUSED)
    )


def _read_use(files: HostFiles, record: Attachment, addresses: set[Address]) -> Use:
    def gateways() -> set[Address]:
        with RouteSocket() as inside:
            link = find_link(inside, record.ifname)
            if link is None:
                return set()
            families = set(map(Family.of, addresses))
            found = (
                route for family in families for route in list_routes(inside, family, link.index)
            )
            return {each.gateway for each in found if each.gateway is not None}

    try:
        with files.netns(record.netns) as netns:
            is_used = netns.ident == record.netns_id and addresses & netns.run(gateways)
    except WeftError:
        return Use.UNKNOWN
    return Use.USED if is_used else Use.UNUSED
