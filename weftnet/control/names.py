"""Builds the DNS service of a node from its options, and connects it to the node's containers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import anyio
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ConfigError, PlatformError, WeftError
from weftnet.base.go.durations import parse_duration
from weftnet.base.ip import Family, Interface, split_host_port
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Trigger
from weftnet.cni.cni_record import CniRecord
from weftnet.containers.liveness.core import ContainerState
from weftnet.containers.liveness.service import ContainerLiveness, LivenessVerdict, Watches
from weftnet.containers.liveness.sources import RUNTIME_ID, runtime_state, runtimes, sockets_of
from weftnet.containers.records import Attachment, Key
from weftnet.containers.runtimes.description import fetch_hostnames
from weftnet.containers.runtimes.podman import PodmanReadiness
from weftnet.containers.service import ContainerService
from weftnet.contract.networks import PODMAN_DOMAIN, NetworkEndpoint
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.router_link.link import LinkServer
from weftnet.docker.endpoints import is_endpoint
from weftnet.host.files import HostFiles
from weftnet.host.firewall.ruleset import dns_table_name
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.mesh.gossip.dns_wire import NUMBERS
from weftnet.nameserver.channel import HasPath
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.embedded import drop_after_predecessor, stop_dropping
from weftnet.nameserver.forwarder import PORT
from weftnet.nameserver.local import AttachedContainer, Idents, LocalNames, ShortNames
from weftnet.nameserver.scopes import RuntimeDns, Scopes
from weftnet.nameserver.server import Address
from weftnet.nameserver.service import NameService, NameSettings
from weftnet.nameserver.store import NameStore
from weftnet.networks.service import NetworkService
from weftnet.options.node import ControlOptions, NameOptions
from weftnet.state.store import StateStore

_DOCKER_BRIDGE: Final = "docker0"
_DOCKER_NAMESPACES: Final = "/var/run/docker/netns"
#: Maximum time for which a node that has started waits for the names of its former peers.
_RETURN_S: Final = 5.0
#: Maximum further time for a peer whose router is still reachable, and so will soon connect.
_REACHABLE_S: Final = 25.0
_PING_S: Final = 0.5


class Containers:
    """The node's attached containers, as the DNS service sees them.

    ``scopes`` provides the records of all attachments. Attachments on a bridge other than
    ``bridge`` are left out, since other hosts cannot reach them. ``is_connected`` returns whether
    frames reach an attachment's interface.
    """

    def __init__(
        self,
        scopes: Scopes,
        bridge: str,
        sockets: Iterable[Path],
        is_connected: Callable[[Attachment], bool],
    ) -> None:
        self._is_connected = is_connected
        self._scopes = scopes
        self._records = scopes.records
        self._bridge = bridge
        self._sockets = tuple(sockets)

    def attached(self, idents: Idents) -> dict[str, AttachedContainer]:
        """Return the addresses of each attached container in ``idents``, by ID."""
        found: dict[str, AttachedContainer] = {}
        for record in self._records(idents):
            if record.bridge == self._bridge and record.mac:
                known = found.get(record.container, AttachedContainer(frozenset()))
                addresses = {
                    int(one) for one in record.addresses if int(one) in NUMBERS[Family.of(one)]
                }
                is_connected = self._is_connected(record)
                found[record.container] = AttachedContainer(
                    known.addresses | addresses,
                    known.unreachable.union(() if is_connected else addresses),
                    known.is_connected or is_connected,
                    known.since_s or record.made_at_s,
                )
        return found

    def endpoints(self, idents: Idents, names: ShortNames) -> list[NetworkEndpoint]:
        """Return the endpoints of the containers' interfaces that are connected, with names."""
        endpoints = []
        for record in self._records(idents):
            if record.bridge != self._bridge or not record.mac or not self._is_connected(record):
                continue
            for endpoint in self._scopes.endpoints(record):
                # After weft dns-add or dns-remove, the addresses of one interface may have
                # different names, so group the addresses by their names.
                by_names: dict[tuple[str, ...], list[Interface]] = {}
                for address in endpoint.addresses:
                    key = record.container, int(address)
                    by_names.setdefault(tuple(filter(None, names.get(key, ()))), []).append(address)
                endpoints += [
                    replace(endpoint, names=each, addresses=tuple(addresses))
                    for each, addresses in by_names.items()
                ]
        return endpoints

    def announce(
        self, idents: Idents, endpoints: list[NetworkEndpoint]
    ) -> dict[tuple[str, int], str]:
        """Announce the endpoints of the containers ``idents``.

        Return a map from container and address to the network's name, for isolated networks only.
        """
        if (networks := self._scopes.networks) is None:
            return {}
        networks.set_endpoints(endpoints, idents)
        return {
            (each.container, int(address)): each.network
            for each in endpoints
            if (network := networks.get(each.network)) is not None and network.isolated
            for address in each.addresses
        }

    def names_of(self, ident: str) -> tuple[str, ...]:
        """Return an attached container's names, from its CNI record, its pod or its runtime."""
        records = list(self._records([ident]))
        if all(map(is_endpoint, records)):
            return ()  # The Docker driver provides the names of its containers.
        if given := tuple(name for record in records for name in CniRecord.of(record).names):
            return given
        for record in records:
            namespace, slash, pod = record.label.partition("/")
            if slash:
                return (pod, f"{pod}.{namespace}")
        if RUNTIME_ID.fullmatch(ident):
            return fetch_hostnames(self._sockets, ident)
        return () if ident.startswith(HOST_PREFIX) else (ident,)

    def runs(self, ident: str) -> bool | None:
        """Return whether a Docker or podman container is running, or None if that is unknown."""
        state = runtime_state(self._sockets, ident)
        return None if state is ContainerState.UNKNOWN else state is ContainerState.RUNNING


def runtime_dns(record: Attachment) -> RuntimeDns:
    """Return the DNS settings that CNI or podman has stored with an attachment."""
    stored = CniRecord.of(record)

    # The "dns" object of a CNI configuration is stored unchecked, so its values may have any type.
    def listed(key: str) -> tuple[str, ...]:
        found = stored.dns.get(key)
        return tuple(map(str, found)) if isinstance(found, list) else ()

    is_podmans = listed("search") == (PODMAN_DOMAIN,) and "upstream" in stored.dns
    return RuntimeDns(
        stored.names, listed("nameservers"), listed("upstream"), is_podmans, stored.unique
    )


def make_names(
    options: ControlOptions,
    plan: AddressPlan,
    mesh: MeshService,
    state: StateStore,
    containers: ContainerService,
    scopes: Scopes,
    *,
    filters: bool,
    has_path: HasPath,
    has_successor: Callable[[], bool],
) -> NameService | None:
    """Make the DNS service, or return None if DNS is disabled.

    The endpoints of this host's containers are announced to the peers even if DNS is disabled.

    Raises:
        ConfigError: an option is wrong, or the stored names cannot be read.
    """
    settings = parse_names(options, options.bridge, options.docker_bridge)
    files = containers.attachments.host.files
    host = Containers(scopes, options.bridge, sockets_of(files), containers.ports.is_connected)
    if options.no_dns:
        # The previous control process may have left tables that drop the queries.
        delete_tables(dns_table_name(options.bridge))
        for path in {record.netns for record in containers.stored}:
            with suppress(WeftError), files.netns(path) as netns:
                stop_dropping(netns)

        def announce(idents: Idents) -> None:
            host.announce(idents, host.endpoints(idents, {}))

        _follow_containers(containers, announce)
        if scopes.networks is not None:
            scopes.networks.changed.connect(partial(announce, None))
        return None
    settings = replace(settings, filters=filters)
    if (allocator := containers.attachments.allocations.allocator) is not None:
        settings = replace(settings, networks=plan.networks(allocator.universe), plan=plan)
    names = NameService(
        settings, mesh.node, NameStore(state), host, scopes, files, has_path, has_successor
    )
    mesh.signals.topology_changed.connect(lambda _: names.topology_changed())
    mesh.data_plane.path_reported.connect(lambda _: names.paths_changed())
    mesh.signals.peer_timed_out.connect(names.peer_timed_out)
    mesh.signals.directory_changed.connect(names.directory_changed)
    _follow_containers(containers, names.containers_changed)
    containers.persistent.on_rename.append(names.rename_container)
    watch_unmanaged(names.local, containers.liveness, sockets_of(files))
    return names


async def learn_names(
    names: NameService,
    mesh: MeshService,
    networks: NetworkService | None,
    former: Collection[PeerName],
    has_path: HasPath,
) -> None:
    """End the time of learning once the peers have sent their names. Start this before the mesh.

    A neighbour sends its table of names before its connection is established. So the table has
    arrived when a route exists. The ``former`` peers are awaited too, since they may dial us.
    """
    node, changed = mesh.node, Trigger()

    def missing() -> list[PeerName]:
        peers = {*former, *node.peers.reachable()} - {node.options.name}
        return [each for each in peers if node.routes.frame_hop(each) is None]

    mesh.signals.topology_changed.connect(lambda _: changed.set())
    await changed.wait()  # The mesh emits the signal for the first time when it begins to dial.
    with anyio.move_on_after(_RETURN_S):
        await mesh.wait_for_first_attempts()
        while missing():
            await changed.wait()
    with anyio.move_on_after(_REACHABLE_S):
        while any(map(has_path, missing())):
            await changed.wait()
    if networks is not None:
        await networks.fetch_records()
    names.end_learning()


async def replies_to_ping(link: LinkServer, ourself: PeerName, peer: PeerName) -> bool:
    """Return whether a peer's router replies to a ping. Raises PlatformError if none is sent."""
    from weftnet.control.ping.sockets import open_prober

    if (ready := link.core.ready) is None:
        raise PlatformError("ping", str(peer), "this node's router is not ready")
    async with open_prober(ourself, ready.interface, ready.bridge) as prober:
        return await prober.ping(peer, 0, _PING_S) is not None


async def follow_podman(names: LocalNames, containers: ContainerService) -> None:
    """Keep the readiness of podman's containers current, until cancelled."""
    registry = containers.attachments.registry
    podman = PodmanReadiness(containers.attachments.host.files, names.set_ready)

    def is_podmans(record: Attachment) -> bool:
        if (entry := containers.persistent.entries.get(record.key)) is not None:
            return bool(entry.origin.pid_file)
        # Other runtimes of CNI give a namespace with the name, or have ids of another form.
        is_named_alone = CniRecord.of(record).pod.keys() == {"K8S_POD_NAME"}
        return is_named_alone and bool(RUNTIME_ID.fullmatch(record.container))

    def follow_if_new(ident: str) -> bool:
        if ident in podman.followed or not any(map(is_podmans, registry.by_container.find(ident))):
            return False
        podman.follow(ident)
        return True

    def drop_if_detached(key: Key) -> None:
        if key[0] not in registry.by_container:
            podman.followed.pop(key[0], None)

    names.awaits_readiness = follow_if_new
    registry.changed.connect(drop_if_detached)
    for record in registry.records:
        follow_if_new(record.container)
    await keep_running("follow the health of podman's containers", podman.run)


def prepare_handover(options: ControlOptions) -> None:
    """Keep Docker's resolver from denying names when the running control process ends.

    A standby calls this, because the control process of 0.6.0 leaves nothing that drops queries.
    """
    files = HostFiles.of(options.host_root, options.proc_path)
    for each in Path(files.path(_DOCKER_NAMESPACES)).glob("*"):
        with (
            suppress(WeftError, OSError),
            files.netns(f"{_DOCKER_NAMESPACES}/{each.name}") as netns,
        ):
            netns.run(drop_after_predecessor)


def _follow_containers(containers: ContainerService, changed: Callable[[Idents], object]) -> None:
    """Call ``changed`` when a container's record changes, or its bridge port goes or returns."""

    def of_keys(keys: Collection[Key] | None) -> None:
        changed(None if keys is None else {container for container, _ in keys})

    containers.attachments.registry.changed.connect(lambda key: of_keys([key]))
    containers.ports.presence_changed.connect(of_keys)


def watch_unmanaged(
    names: LocalNames, liveness: ContainerLiveness, sockets: list[Path]
) -> Watches[str]:
    """Watch the containers that other programs have attached, and drop their names on exit."""

    async def forget(verdict: LivenessVerdict[str]) -> bool:
        await names.forget(verdict.key)
        return verdict.key not in watches

    def set_owners(changed: Idents, unmanaged: list[str]) -> None:
        watches.set_keys([*filter(RUNTIME_ID.fullmatch, unmanaged)], among=changed)

    watches: Watches[str] = liveness.subscribe(runtimes(sockets), forget)
    names.unmanaged_changed.connect(set_owners)
    names.registered.connect(watches.add)
    return watches


def parse_names(options: NameOptions, bridge: str, docker_bridge: str) -> NameSettings:
    """Parse the DNS options. Raises ConfigError if one of them is wrong."""
    timeout_s = parse_duration(options.dns_fallback_timeout)
    if timeout_s is None:
        raise ConfigError(
            f'--dns-fallback-timeout: "{options.dns_fallback_timeout}" is not a duration; write it '
            "like 4s or 500ms"
        )
    return NameSettings(
        options,
        domain=Domain(options.dns_domain),
        listen=tuple(map(_address, filter(None, options.dns_listen_address.split(",")))),
        bridges=(bridge, docker_bridge or _DOCKER_BRIDGE),
        timeout_s=timeout_s,
    )


def _address(text: str) -> Address:
    host, port = split_host_port(text.strip())
    try:
        found = str(ip_address(host)), int(port or PORT)
        if 0 < found[1] < 1 << 16 and "%" not in host:
            return found
    except ValueError:
        pass
    raise ConfigError(
        f'--dns-listen-address: "{text}" is not an IP address with or without a port; write it '
        "like 10.32.0.1:53 or [fd00:32::a20:1]:53"
    )
