"""The parts of a control process, made from its options and joined together.

Order in which they are made: the options are checked, the state is opened and the name settled, the
host is inspected, and the allocator is restored with the addresses found in use. Order of the
start: addresses, the host's side with its packet filter, containers; membership is the daemon's
last step. With a peers file there is membership alone.

Source of truth: docs/protocol/node.md#start-and-stop.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address, IPv4Interface
from typing import Final

import msgspec
from anyio.abc import TaskGroup

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.cni.gateway import HostExposure
from weftnet.cni.leftovers import Leftovers
from weftnet.cni.records import AddressRecords
from weftnet.containers.attachments import Attachments
from weftnet.containers.gateways import is_gateway
from weftnet.containers.interfaces import Attacher
from weftnet.containers.mac_announcer import MacAnnouncer
from weftnet.containers.records import AttachmentStore
from weftnet.containers.recovery import prepare
from weftnet.containers.runtimes.foreign import RuntimeContainers, sockets_of
from weftnet.containers.upkeep import Upkeep
from weftnet.control.adopt.in_the_way import refuse_running
from weftnet.control.adopt.take_over import Adoption, open_state
from weftnet.control.http_addr import loopback_ports
from weftnet.control.identity import (
    bridge_mac,
    choose_name,
    parse_name,
    random_name,
    settle_name,
    weave_name,
)
from weftnet.control.membership.mesh_service import (
    MeshObserver,
    MeshService,
    MeshSettings,
    parse_subnets,
)
from weftnet.control.membership.service import Service
from weftnet.control.membership.static_service import StaticService
from weftnet.control.names import make_names
from weftnet.control.options.node import ControlOptions
from weftnet.control.password import take_password
from weftnet.crypto.ciphers import offer
from weftnet.host import bridge as bridges
from weftnet.host.files import HostFiles
from weftnet.host.firewall.foreign import Backend
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.address import Range
from weftnet.ipam.addresses import EXPOSE_IDENT
from weftnet.ipam.database import IpamStore
from weftnet.ipam.node_addresses import IpamAddresses
from weftnet.ipam.service import IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.ipam.store import Holding
from weftnet.nameserver.service import NameService
from weftnet.state.own_bridge import remember_bridge
from weftnet.state.store import StateStore

#: Variable with the ciphers to offer, for tests and comparisons; unset: what this CPU does best.
CIPHERS_VARIABLE: Final = "WEFT_CIPHERS"


class Parts(msgspec.Struct, frozen=True):
    """The parts of a control process.

    ``ipam`` is None without an address range, ``names`` if names are switched off. With a peers
    file there is only ``service``. ``exposure`` and ``records`` are for the CNI side, which the
    daemon starts last. ``disk_trouble`` returns the reason why the state cannot be written at
    present, or None.
    """

    service: Service
    ipam: IpamService | None = None
    containers: Upkeep | None = None
    host: HostService | None = None
    exposure: HostExposure | None = None
    records: AddressRecords | None = None
    disk_trouble: Callable[[], str | None] = lambda: None
    runtimes: RuntimeContainers | None = None
    names: NameService | None = None
    announcer: MacAnnouncer | None = None

    @classmethod
    def of(cls, options: ControlOptions, held: contextlib.ExitStack) -> Parts:
        """Make the parts from the options. This call blocks.

        Whatever has to be closed at the end is put on ``held``.

        Raises:
            ConfigError: an option, the state or the peers file is wrong.
        """
        if options.static is not None:
            return cls(StaticService(options.static, options.name, options.nickname, options.port))
        return _Wiring(options, held).parts

    async def start(self, tasks: TaskGroup) -> None:
        """Start the allocator, then the parts that need addresses: host and containers."""
        if self.ipam is not None:
            await tasks.start(self.ipam.run)
            tasks.start_soon(self.ipam.gateways.run)
        if self.runtimes is not None:
            tasks.start_soon(self.runtimes.run)
        if self.host is not None:
            await tasks.start(self.host.run)
        if self.announcer is not None:
            tasks.start_soon(self.announcer.run)
        if self.containers is not None:
            attachments = self.containers.attachments
            if self.host is not None:
                attachments.watch(self.host.set_ports)
            await tasks.start(self.containers.run)
            if (names := self.names) is not None:
                await tasks.start(names.run)
                attachments.watch(lambda _: names.look_soon())


class _Wiring(MeshObserver):
    """The parts of a node in a mesh. A part calls those that are made after it by this object."""

    def __init__(self, options: ControlOptions, held: contextlib.ExitStack) -> None:
        self._bridge = options.bridge
        # the cluster's API says who divides the range, unless the user does
        usual_init = "observer" if options.kubernetes and options.ipalloc_range else ""
        allocation = parse_ipam(
            options.ipalloc_range or "",
            options.ipalloc_default_subnet,
            options.ipalloc_init or usual_init,
        )
        files = HostFiles.of(options.host_root, options.proc_path)
        settings = _host_settings(options)
        universe = None if allocation is None else allocation.universe.range
        mesh, store, name = _mesh(options, files, universe, held, self)
        handed_out = IpamStore(store)
        remember_bridge(store, options.bridge)
        attacher = Attacher()
        held.callback(attacher.close)
        attached = AttachmentStore(store)
        found = prepare(attached, attacher, options.bridge, handed_out.holder)
        ipam, unknown = None, []
        if allocation is not None:
            ours = mesh.node.options
            on_bridge = _on_bridge(options.bridge)
            unknown = _unknown(on_bridge, handed_out, allocation.universe.range)
            ipam = IpamService(
                allocation.options(name, ours.nick, ours.uid),
                handed_out,
                found.holdings(),
                on_bridge,
                mesh=mesh.node,
                disk_trouble=store.trouble,
                on_ranges=self._ranges_changed,
                is_gateway=self._is_gateway,
            )
        addresses = None if ipam is None else IpamAddresses(ipam)
        host = HostService(settings, addresses, unknown, self._links_changed)
        exposure = HostExposure(host, options.bridge)
        records = AddressRecords(store.path.parent)
        attachments = Attachments(
            attached,
            attacher,
            addresses,
            Leftovers(records, store, files),
            files,
            legacy_names=options.legacy_veth_names,
        )
        containers = Upkeep(attachments, found, store, options.bridge, exposure.look_soon)
        names = make_names(options, mesh.node, store, lambda: attachments.records, files)
        self._announcer = MacAnnouncer(exposure.own, lambda: attachments.macs(exposure.own))
        self._ipam = ipam
        runtimes = None
        if ipam is not None:
            attachments.watch(lambda _: ipam.gateways.look_soon())
            runtimes = RuntimeContainers(
                ipam, handed_out.containers, attachments.has_ident, sockets_of(files)
            )
        self._host, self._containers, self._names = host, containers, names
        self.parts = Parts(
            *(mesh, ipam, containers, host, exposure, records),
            *(store.trouble, runtimes, names, self._announcer),
        )

    def topology_changed(self, gone: tuple[PeerName, ...]) -> None:
        """Tell the allocator and the names."""
        if self._ipam is not None:
            self._ipam.topology_changed(gone)
        if self._names is not None:
            self._names.topology_changed()

    def name_judged(self, *, duplicate: bool) -> None:
        """Tell the allocator, which gives out nothing under a duplicate name."""
        if self._ipam is not None:
            self._ipam.set_duplicate_name(duplicate)

    def reachable(self, peers: frozenset[bytes]) -> None:
        """Have the containers announced to new peers."""
        self._announcer.peers_changed(peers)

    def neighbours_at(self, routers: list[tuple[str, int]]) -> None:
        """Tell the packet filter, which keeps containers from them."""
        self._host.set_routers(routers)

    def fell_silent(self, peer: PeerName) -> None:
        """Tell the names."""
        if self._names is not None:
            self._names.fell_silent(peer)

    def _ranges_changed(self, ranges: list[Range]) -> None:
        self._host.set_local_ranges(ranges)

    def _links_changed(self) -> None:
        self._containers.look_at_bridges()

    async def _is_gateway(self, addr: int) -> bool:
        address = IPv4Address(addr)
        on_bridge = any(each.address.ip == address for each in self._host.exposed)
        return on_bridge or await is_gateway(self._containers.attachments, self._bridge, address)


def enforces(options: ControlOptions) -> bool:
    """Return whether the node itself enforces network policy."""
    return options.kubernetes and filters(options) and not options.expect_npc


def filters(options: ControlOptions) -> bool:
    """Return whether the node may change the host's packet filter."""
    return not options.no_packet_filter and Backend.of(os.environ) is not Backend.NONE


def _mesh(
    options: ControlOptions,
    files: HostFiles,
    universe: Range | None,
    held: contextlib.ExitStack,
    observer: MeshObserver,
) -> tuple[MeshService, StateStore, PeerName]:
    password = take_password(options.password_file, os.environ, options.old_password_file)
    subnets = parse_subnets(options.trusted_subnets)
    given = None if options.name is None else parse_name(options.name)
    fresh = partial(weave_name, files) if options.adopt else random_name
    adoption = None
    if options.adopt:
        refuse_running((options.host, options.port), loopback_ports(options.http_addr))
        bridge = bridge_mac(options.bridge)
        adoption = Adoption(
            files,
            options.adopt_db,
            lambda left: choose_name(given, bridge, left, fresh),
            universe,
            has_pods=options.kubernetes,
        )
    elif options.adopt_db is not None:
        raise ConfigError("--adopt-db: the file is taken over only with --adopt; give both")
    store = held.enter_context(open_state(options.db_prefix, adoption))
    name = settle_name(store, given, options.bridge, fresh)
    settings = MeshSettings(
        nickname=options.nickname,
        name=name,
        host=options.host,
        port=options.port,
        peers=tuple(options.peers or ()),
        # the cluster's API names the peers later, if it answers
        resume=options.resume or (options.kubernetes and not options.peers),
        discovery=not options.no_discovery,
        conn_limit=options.conn_limit,
        version_min=options.min_protocol_version,
        trusted_subnets=subnets,
        ciphers=os.environ.get(CIPHERS_VARIABLE) or offer(),
        fastdp=not options.no_fastdp,
    )
    return MeshService(settings, password, store, observer), store, name


def _on_bridge(bridge: str) -> list[Holding]:
    """Return the addresses that the bridge has, which are the host's own."""
    # the netlink library cannot be called in a thread that runs an event loop
    with ThreadPoolExecutor(1) as pool:
        state = pool.submit(bridges.read, bridge).result()
    return [
        Holding(int(each.ip), each.network.prefixlen, EXPOSE_IDENT, is_container=False)
        for each in (() if state is None else state.addresses)
    ]


def _unknown(
    on_bridge: list[Holding], handed_out: IpamStore, universe: Range
) -> list[IPv4Interface]:
    """Return the bridge's addresses outside the range that the range's records do not mention."""
    identity = handed_out.identity()
    is_known = identity is not None and identity.universe == universe
    return [
        IPv4Interface((one.addr, one.prefix_len))
        for one in on_bridge
        if not universe.contains(one.addr)
        and not (is_known and handed_out.holder(one.addr) is not None)
    ]


def _host_settings(options: ControlOptions) -> HostSettings:
    return HostSettings(
        bridge=options.bridge,
        router_port=options.port,
        control_ports=loopback_ports(options.http_addr),
        no_masq_local=options.no_masq_local,
        expect_npc=options.expect_npc,
        pods_to_router=options.allow_pods_to_router,
        docker_bridge=options.docker_bridge,
        port_security=options.port_security,
        backend=Backend.of(os.environ),
        packet_filter=not options.no_packet_filter,
    )
