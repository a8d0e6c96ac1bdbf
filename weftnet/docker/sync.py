"""Reconciles the driver's endpoints, container names and networks with Docker.

Docker's events trigger most of the work. Events are missed while the node or dockerd is down, so
the node also runs a full *comparison* of its records with Docker's. A comparison runs after each
new connection to Docker, and then every ``COMPARE_S``.

Ref: docs/protocol/docker.md#recovery.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskGroup

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.ip import Family
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.containers.liveness.core import Observation, WatchRule
from weftnet.containers.liveness.service import ContainerLiveness, LivenessSource, LivenessVerdict
from weftnet.containers.liveness.sources import RUNTIME_ID, presence
from weftnet.containers.records import Key
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.runtimes.api_client import StoppedError
from weftnet.containers.runtimes.description import Description
from weftnet.containers.runtimes.events import Connected, Event, Notice
from weftnet.containers.runtimes.readiness import ACTIONS, DockerReadiness
from weftnet.contract.networks import DEFAULT_NETWORK
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.endpoint_table import port_of
from weftnet.docker.endpoints import Endpoints, is_endpoint
from weftnet.docker.engine import WAITING_MAX, Engine, NetworkInfo
from weftnet.docker.messages import DRIVERS
from weftnet.docker.pools import Pools
from weftnet.docker.specs import default_spec, defect, wide_placeholder
from weftnet.host.addresses.isolated import Move
from weftnet.nameserver.local import EndpointNames
from weftnet.nameserver.service import NameService

log = logging.getLogger(__name__)


COMPARE_S: Final = scaled(30.0)
#: Time within which Docker's API must list an endpoint that the driver has just created.
_FRESH_S: Final = scaled(20.0)
#: If the node still runs this long after a reset removed its networks, it assumes that the reset
#: was abandoned, and creates the network "weave" again.
_RESET_S: Final = 300.0
#: Maximum length of a chain of containers that share namespaces, when the node orders their starts.
_DEPTH_MAX: Final = 4
#: Longest wait for Docker to list a new network, and the pause between two requests.
_LISTED_S, _LISTED_POLL_S = 1.0, 0.001


class EngineSync:
    """The task that keeps the driver and Docker in agreement. Pass Docker's events to notify()."""

    def __init__(
        self,
        engine: Engine,
        registry: AttachmentRegistry,
        liveness: ContainerLiveness,
        pools: Pools,
        endpoints: Endpoints,
        names: NameService | None,
        tasks: TaskGroup,
    ) -> None:
        self._network_warnings: list[NodeWarning] = []
        self._engine = engine
        self._registry = registry
        self._pools = pools
        self._networks = pools.networks
        self._endpoints = endpoints
        self._names = names
        self._identifying = KeyedLocks()
        self._readiness = DockerReadiness()
        registry.changed.connect(self._attached)
        self._tasks = tasks
        self._starts = anyio.Semaphore(WAITING_MAX // 2)
        # The liveness service finds the endpoints that Docker no longer lists. Each comparison
        # triggers that check, so the service needs no timers of its own.
        source = LivenessSource(self._query_endpoints, WatchRule(retry_s=(math.inf, math.inf)))
        self._unlisted = liveness.subscribe(source, self._remove_lost)
        self._trigger = Trigger()
        self._is_connected = False
        #: True from a new connection until its first comparison, which does additional work.
        self._is_new = False
        #: One lock for each network name, held while the node creates or removes that network.
        self._changing = KeyedLocks()
        self._reset_until = -math.inf
        self._acquiring: set[str] = set()
        self._networks.needs_replacement.connect(
            lambda network: tasks.start_soon(_logged, self._replace_early, network)
        )

    @property
    def is_connected(self) -> bool:
        """True while Docker's events arrive."""
        return self._is_connected

    def warnings(self) -> list[NodeWarning]:
        """Return what is wrong with the driver's containers, and with its networks in Docker."""
        containers = self._endpoints.warnings(is_connected=self._is_connected)
        return [*containers, *self._network_warnings]

    def notify(self, notice: Notice) -> None:
        """Handle an event from Docker, or the start or end of the event stream."""
        if not isinstance(notice, Event):
            self._is_new = self._is_connected = isinstance(notice, Connected)
            self._readiness.clear()
            for record in self._registry.records:
                self._attached(record.key)
            self._pools.is_connected = self._is_connected
            self._trigger.set()
        elif notice.type == "container" and notice.action.partition(":")[0] in ACTIONS:
            self._tasks.start_soon(_logged, partial(self._follow_readiness, notice))
        elif notice.type == "network" and notice.attributes.get("type") in DRIVERS:
            container = notice.attributes.get("container", "")
            if notice.action == "connect" or (
                notice.action == "disconnect" and self._endpoints.has_next_hop(container)
            ):
                self._tasks.start_soon(_logged, self._identify, container)
            elif notice.action == "create":
                self._tasks.start_soon(_logged, self._on_create, notice.actor)
            elif notice.action == "destroy":
                self._trigger.set()
        elif notice.type == "network" and notice.action == "prune":
            self._trigger.set()
        elif notice.action in ("rename", "connect", "disconnect"):
            is_network = notice.type == "network"  # another driver's network affects DNS too
            container = notice.attributes.get("container", "") if is_network else notice.actor
            if any(map(is_endpoint, self._registry.by_container.find(container))):
                self._tasks.start_soon(_logged, self._identify, container)

    async def run(self) -> None:
        """End expired leases and compare the records with Docker's, until cancelled."""
        while True:
            await self._trigger.wait(COMPARE_S)
            await _logged(self._end_leases)
            if self._is_connected:
                await _logged(self._compare)

    async def host_moved(self, move: Move) -> None:
        """Route a network's containers through the host's new address at once.

        Afterwards, ask Docker which network of each container has the default route.
        """
        await self._endpoints.host_moved(move)
        for record in filter(is_endpoint, self._registry.records):
            if record.netns and self._endpoints.has_next_hop(record.container):
                self._tasks.start_soon(_logged, self._identify, record.container)

    async def remove_networks(self) -> None:
        """Remove the driver's networks from Docker.

        If they stayed after the node is gone, dockerd would wait for the driver at each start.

        Raises:
            WeftError: Docker refused, or does not respond.
        """
        async with self._changing.hold(DEFAULT_NETWORK):
            for network in await self._engine.networks() if self._is_connected else ():
                for container in network.containers or ():
                    await self._engine.disconnect(network.id, container)
                await self._engine.remove_network(network.id)
            self._is_new, self._reset_until = False, anyio.current_time() + _RESET_S

    async def remove_network(self, name: str) -> None:
        """Remove the driver's network with this name, if Docker has it.

        Raises:
            WeftError: containers use the network, or Docker refuses or does not respond.
        """
        if name in self._networks.names():
            found = await self._engine.network(name)
            if found is not None and found.name == name and found.driver in DRIVERS:
                # Docker would remove a network that stopped containers use. They could then no
                # longer start.
                if users := await self._engine.names_on(name):
                    raise ConfigError(f"containers use it; remove them first: {', '.join(users)}")
                await self._engine.remove_network(found.id)

    async def _end_leases(self) -> None:
        for ident in self._pools.expired():
            await self._pools.end_lease(ident, is_attached=self._registry.has_ident(ident))

    async def _compare(self) -> None:
        settled = self._networks.settled()
        networks = await self._engine.networks()
        await _logged(partial(self._networks.compare, settled, networks))
        self._acquire_networks()
        await _logged(partial(self._compare_endpoints, networks))
        warnings = [*filter(None, map(wide_placeholder, networks))]
        for each in networks:
            if self._networks.get(each.id).awaits_replacement:
                await _logged(self._give_our_ipam, each.id)
            if self._networks.get(each.id).dockers_ipam:
                warnings.append(_own_ipam(each))
        async with self._changing.hold(DEFAULT_NETWORK):
            is_reset = anyio.current_time() < self._reset_until
            problem = None if is_reset else await self._create_default_network()
        self._network_warnings = warnings if problem is None else [problem, *warnings]
        if self._is_new:
            names = {each.name for each in networks}
            failed = await self._failed_starts(names)
            self._tasks.start_soon(self._retry_starts, failed)
            self._is_new = False

    async def _compare_endpoints(self, networks: list[NetworkInfo]) -> None:
        containers = _containers_by_port(networks)
        ours = {each.host_ifname for each in self._registry.records if is_endpoint(each)}
        self._unlisted.set_keys(ours - containers.keys())
        await self._unlisted.check()  # check now: a starting container may need the address
        for record in self._registry.records:
            container = containers.get(record.host_ifname)
            if container is None or container.startswith("ep-"):
                continue
            has_problem = self._endpoints.has_problem(record.host_ifname)
            if self._is_new or container != record.container or has_problem:
                await _logged(self._identify, container)
        await self._endpoints.remove_unclaimed()

    async def _query_endpoints(self, _ports: list[str]) -> dict[str, Observation]:
        """Return, for each host end of a veth pair, whether Docker lists its endpoint.

        New endpoints are omitted from the result, so their state counts as UNKNOWN.
        """
        now, records = time.time(), self._registry.records
        ports = [each.host_ifname for each in records if abs(now - each.made_at_s) > _FRESH_S]
        listed = _containers_by_port(await self._engine.networks())
        return {port: presence(port in listed) for port in ports}

    async def _remove_lost(self, verdict: LivenessVerdict[str]) -> bool:
        if (record := self._endpoints.find(verdict.key)) is not None:
            log.info("Docker has lost an endpoint", extra=kv(container=record.container))
            await _logged(self._endpoints.remove, verdict.key)
        return self._endpoints.find(verdict.key) is None

    async def _identify(self, container: str) -> None:
        """Record a container in the attachments of its endpoints, and register its names."""
        # The lock prevents an older description from being applied after a newer one.
        async with self._identifying.hold(container):
            if (found := await self._engine.container(container)) is not None:
                await self._apply_description(container, found)

    def _attached(self, key: Key) -> None:
        """Ask Docker about a container that ``weft attach`` has attached, to follow its health."""
        record = self._registry.get(*key)
        if self._is_connected and record and not record.network and RUNTIME_ID.fullmatch(key[0]):
            self._tasks.start_soon(_logged, self._identify, record.container)

    async def _follow_readiness(self, event: Event) -> None:
        async with self._identifying.hold(event.actor):
            if (is_ready := self._readiness.handle_event(event)) is not None and self._names:
                await self._names.local.set_ready(event.actor, is_ready=is_ready)

    async def _apply_description(self, container: str, found: Description) -> None:
        former = {each.label for each in self._registry.by_container.find(container)}
        ours = await self._endpoints.describe(found)
        if self._names is None:
            return
        await self._names.local.set_ready(container, is_ready=self._readiness.describe(found))
        if not ours:
            return
        endpoints, internal = [], []
        for network, member in found.networks.items():
            if network in ours and (record := self._endpoints.find(port_of(member.endpoint))):
                names = found.hostnames([network])
                endpoints.append(EndpointNames(record.addresses, names, found.generated_names()))
                is_internal = self._networks.get(member.network).internal
            else:
                other = await self._engine.network(member.network or network)
                is_internal = other is not None and other.internal
            if is_internal:
                internal.append(network)
        self._names.namespaces.describe(found.network_settings.sandbox_key, found, internal)
        await self._names.local.name_endpoints(container, endpoints, former - {""})

    async def _failed_starts(self, networks: set[str]) -> list[list[str]]:
        """Return the containers of these networks that Docker failed to restart.

        The result is grouped in start order: a container comes after those whose namespaces it
        shares. Docker does not retry a failed start, whatever the restart policy says. If the node
        itself runs in a container, such starts fail each time dockerd starts.
        """
        groups: list[list[str]] = [[] for _ in range(_DEPTH_MAX)]
        for ident in await self._engine.stopped():
            found = await self._engine.container(ident) or Description()
            restarts = found.host_config.restart_policy.name not in ("", "no")
            if found.state.error and restarts and (depth := await self._depth(found, networks)):
                groups[depth - 1].append(ident)
        return groups

    async def _depth(self, found: Description, networks: set[str], limit: int = _DEPTH_MAX) -> int:
        """Return a container's position in the start order; 0 if it needs none of ``networks``.

        A container on one of the networks has depth 1. If a container shares a namespace of
        another container whose depth is not 0, its own depth is at least that depth plus one.
        """
        depth, config = 0 if networks.isdisjoint(found.networks) else 1, found.host_config
        for mode in (config.network_mode, config.pid_mode, config.ipc_mode) if limit > 1 else ():
            kind, _, ident = mode.partition(":")
            other = await self._engine.container(ident) if kind == "container" else None
            if other is not None and (below := await self._depth(other, networks, limit - 1)):
                depth = max(depth, below + 1)
        return depth

    async def _retry_starts(self, groups: list[list[str]]) -> None:
        for group in groups:
            async with anyio.create_task_group() as starts:
                for container in group:
                    starts.start_soon(_logged, self._retry_start, container)

    async def _retry_start(self, container: str) -> None:
        # Starts use only half of the concurrent requests that the API client allows. The other half
        # stays free for registering the names of the containers that have started.
        async with self._starts:
            log.info("starting a container that Docker could not", extra=kv(container=container))
            await self._engine.start(container)

    async def _create_default_network(self) -> NodeWarning | None:
        """Create the network "weave" unless it exists; return a warning if it cannot serve."""
        addresses = self._pools.addresses
        families = addresses.plan.families
        try:
            found = await self._engine.network(DEFAULT_NETWORK)
            if found is None or found.name != DEFAULT_NETWORK:
                needs_ipv4 = Family.IPV4 not in families and await self._engine.needs_ipv4()
                spec = default_spec(addresses, needs_ipv4=needs_ipv4)
                await self._engine.create_network(spec)
                log.info("Docker network created", extra=kv(name=DEFAULT_NETWORK))
                if needs_ipv4:
                    log.warning("Docker before 28 requires IPv4, so containers get an unused /32")
                return None
        except WeftError as err:
            text = f'cannot create the Docker network "{DEFAULT_NETWORK}": {err}'
            return NodeWarning(WarningCode.DOCKER_NETWORK, text, "see the log of dockerd")
        if not (reason := defect(found, addresses)):
            return None
        remedy = f"run 'docker network rm {DEFAULT_NETWORK}'; the node then creates it"
        text = f'the Docker network "{DEFAULT_NETWORK}" {reason}'
        return NodeWarning(WarningCode.DOCKER_NETWORK, text, remedy)

    async def _on_create(self, network: str) -> None:
        if self._networks.get(network).awaits_replacement:
            await self._give_our_ipam(network)
        elif (found := await self._engine.network(network)) is not None:
            await self._networks.learn(found)
            self._acquire_networks()

    def _acquire_networks(self) -> None:
        """Create or join the overlay's network for each Docker network that still lacks one.

        Each network gets its own task, because the work may wait for other peers.
        """
        for network in set(self._networks.unacquired()) - self._acquiring:
            self._acquiring.add(network)
            self._tasks.start_soon(_logged, self._acquire, network)

    async def _acquire(self, network: str) -> None:
        try:
            with suppress(ConfigError):  # Networks.warnings() reports a refusal
                await self._networks.acquire(network)
        finally:
            self._acquiring.discard(network)

    async def _replace_early(self, network: str) -> None:
        """Replace a network as soon as Docker lists it.

        The user's client may use the network right after creating it, so the replacement must be
        quick. This method therefore polls Docker's API instead of waiting for the "create" event.
        """
        with anyio.move_on_after(_LISTED_S):
            while await self._engine.network(network) is None:  # noqa: ASYNC110
                await anyio.sleep(_LISTED_POLL_S)
        await self._give_our_ipam(network)

    async def _give_our_ipam(self, network: str) -> None:
        """Replace a new network that has Docker's IPAM by an equal one with the driver's IPAM.

        ``docker network create -d weave`` leaves the addresses to Docker. The daemons of all hosts
        would then assign the same addresses, and the protocol does not let a driver overrule that.
        """
        if (found := await self._engine.network(network)) is None:
            return
        async with self._changing.hold(found.name):  # Compose is about to start its containers
            if not self._networks.get(network).awaits_replacement:
                return
            spec = self._networks.replacement(found)
            await self._engine.replace_network(found.id, spec)
        log.info("Docker network recreated with the node's IPAM", extra=kv(name=found.name))


def _containers_by_port(networks: list[NetworkInfo]) -> dict[str, str]:
    members = (each for network in networks for each in (network.containers or {}).items())
    return {port_of(member.endpoint): container for container, member in members}


def _own_ipam(network: NetworkInfo) -> NodeWarning:
    return NodeWarning(
        WarningCode.DOCKER_NETWORK,
        f'the Docker network "{network.name}" has Docker\'s own IPAM, which hands out the same '
        "addresses on every host",
        "create it again with --ipam-driver weave",
        network.name,
    )


async def _logged(step: Callable[..., Awaitable[None]], *args: str) -> None:
    """Run a step, and only log a failure, because the next comparison repeats the work."""
    try:
        with suppress(StoppedError):
            await step(*args)
    except Exception as err:
        is_bug = not isinstance(err, WeftError | OSError)
        log.warning("cannot synchronise with Docker", extra=kv(err=err), exc_info=is_bug)
