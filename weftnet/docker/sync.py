"""Reconciliation of the driver with Docker: endpoints, containers' names, and networks.

Docker's events trigger the work. Whatever was missed while the node or dockerd was down is found by
a comparison of all endpoints, after each connection and then now and again.

Source of truth: docs/protocol/docker.md#recovery.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import IPv4Network, ip_network
from typing import Any, Final, ParamSpec, TypeVar

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ip import Family, Network
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.containers.liveness.core import Observation, Rule
from weftnet.containers.liveness.service import Liveness, Source, Verdict
from weftnet.containers.liveness.sources import presence
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.runtimes.api_client import StoppedError
from weftnet.containers.runtimes.description import Rename, hostnames
from weftnet.containers.runtimes.events import Connected, Event, Notice
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.endpoints import Endpoints, is_endpoint, port_of
from weftnet.docker.engine import (
    Engine,
    EngineError,
    Ipam,
    Member,
    NetworkInfo,
    NetworkSpec,
    Subnet,
)
from weftnet.docker.messages import DRIVERS
from weftnet.docker.networks import MULTICAST, is_dockers_choice
from weftnet.docker.pools import Pools
from weftnet.ipam.addresses import Addresses

log = logging.getLogger(__name__)


_P = ParamSpec("_P")
_T = TypeVar("_T")


COMPARE_S: Final = scaled(30.0)
#: Time that Docker has to list an endpoint after the driver has created it.
_FRESH_S: Final = scaled(20.0)
#: A request about a container that is starting occupies its thread until the start is over.
_REQUESTS_MAX: Final = 8
DEFAULT_NETWORK: Final = "weave"


class _Settings(msgspec.Struct, rename="pascal"):
    sandbox_key: str = ""
    networks: dict[str, Member] | None = None


class _Policy(msgspec.Struct, rename="pascal"):
    name: str = ""


class _HostConfig(msgspec.Struct, rename="pascal"):
    restart_policy: _Policy


class _State(msgspec.Struct, rename="pascal"):
    error: str = ""


class _Container(msgspec.Struct, rename="pascal"):
    name: str
    state: _State
    host_config: _HostConfig
    network_settings: _Settings


class EngineSync:
    """The task that keeps the driver and Docker in agreement. Pass Docker's events to notify()."""

    def __init__(
        self,
        engine: Engine,
        registry: AttachmentRegistry,
        liveness: Liveness,
        pools: Pools,
        endpoints: Endpoints,
        rename: Rename | None,
        tasks: TaskGroup,
    ) -> None:
        self.warnings: list[NodeWarning] = []
        self._engine = engine
        self._registry = registry
        self._pools = pools
        self._endpoints = endpoints
        self._rename = rename
        self._tasks = tasks
        self._limiter = anyio.CapacityLimiter(_REQUESTS_MAX)
        # each comparison checks these watches, so they need no timers
        source = Source(self._query_endpoints, Rule(retry_s=(math.inf, math.inf)))
        self._unlisted = liveness.subscribe(source, self._remove_lost)
        self._trigger = Trigger()
        self._is_connected = False
        #: Whether the connection has not had its first comparison, which does more than others.
        self._is_new = False
        #: Why the network "weave" cannot serve.
        self._problem: NodeWarning | None = None
        #: Whether "weave" is older than the IPv6 prefix; it is then recreated once it is removed.
        self._lacks_ipv6 = False

    def notify(self, notice: Notice) -> None:
        """Handle an event of Docker, or the start or end of their stream."""
        if not isinstance(notice, Event):
            self._is_new = self._is_connected = isinstance(notice, Connected)
            self._trigger.set()
        elif notice.type == "network" and notice.attributes.get("type") in DRIVERS:
            if notice.action == "connect":
                container = notice.attributes.get("container", "")
                self._tasks.start_soon(_logged, self._identify, container)
            elif notice.action == "create":
                self._tasks.start_soon(_logged, self._give_our_ipam, notice.actor)
            elif notice.action == "destroy":
                self._trigger.set()
        elif notice.action == "rename" and any(
            is_endpoint(one) for one in self._registry.records if one.container == notice.actor
        ):
            self._tasks.start_soon(_logged, self._identify, notice.actor)

    async def run(self) -> None:
        """Compare until cancelled."""
        while True:
            await self._trigger.wait(COMPARE_S)
            await _logged(self._end_leases)
            if self._is_connected:
                await _logged(self._compare)

    async def remove_networks(self) -> None:
        """Remove the driver's networks, for which dockerd would wait at each start without a node.

        Raises:
            WeftError: Docker refused, or does not respond.
        """
        self._is_new, self._lacks_ipv6, self._problem = False, False, None
        for network in await self._request(self._engine.networks) if self._is_connected else ():
            for container in network.containers or ():
                await self._request(self._engine.disconnect, network.id, container)
            await self._request(self._engine.remove_network, network.id)

    async def _end_leases(self) -> None:
        for ident in self._pools.expired():
            await self._pools.end_lease(ident, is_attached=self._registry.has_ident(ident))

    async def _compare(self) -> None:
        networks = await self._request(self._engine.networks)
        await self._compare_endpoints(networks)
        warnings = [_own_ipam(each) for each in networks if each.ipam.driver == "default"]
        if self._is_new or self._lacks_ipv6 or self._problem is not None:
            self._problem = await self._create_default_network()
        self.warnings = warnings if self._problem is None else [self._problem, *warnings]
        if self._is_new:
            for network in networks:
                for container in await self._request(self._engine.stopped_on, network.name):
                    self._tasks.start_soon(_logged, self._retry_start, container)
            self._is_new = False

    async def _compare_endpoints(self, networks: list[NetworkInfo]) -> None:
        containers = _containers_by_port(networks)
        ours = {one.host_ifname for one in self._registry.records if is_endpoint(one)}
        self._unlisted.set_keys(ours - containers.keys())
        await self._unlisted.check()  # now, since a container that is started may need the address
        for record in self._registry.records:
            container = containers.get(record.host_ifname)
            if container is None or container.startswith("ep-"):
                continue
            if self._is_new or container != record.container:
                await _logged(self._identify, container)
        await self._endpoints.remove_unclaimed()

    async def _query_endpoints(self, _ports: list[str]) -> dict[str, Observation]:
        """Return whether Docker lists each port; a new one is UNKNOWN."""
        now, records = time.time(), self._registry.records
        ports = [one.host_ifname for one in records if abs(now - one.made_at_s) > _FRESH_S]
        listed = _containers_by_port(await self._request(self._engine.networks))
        return {port: presence(port in listed) for port in ports}

    async def _remove_lost(self, verdict: Verdict[str]) -> bool:
        if (record := self._endpoints.find(verdict.key)) is not None:
            log.info("Docker has lost an endpoint", extra=kv(container=record.container))
            await _logged(self._endpoints.remove, verdict.key)
        return self._endpoints.find(verdict.key) is None

    async def _identify(self, container: str) -> None:
        """Record a container in the attachments of its endpoints, and register its names."""
        if (found := await self._request(self._engine.container, container)) is None:
            return
        seen = _read(found)
        name, settings = seen.name.lstrip("/"), seen.network_settings
        former = {one.label for one in self._registry.records if one.container == container}
        ours = [
            network
            for network, member in (settings.networks or {}).items()
            if member.endpoint
            and await self._endpoints.identify(
                member.endpoint, member.network, container, name, settings.sandbox_key
            )
        ]
        if ours and self._rename is not None:
            names = hostnames(found, ours)
            await self._rename(container, names, former - {"", *names})

    async def _retry_start(self, container: str) -> None:
        """Start a container whose restart failed, as it does while the node is down.

        Docker does not try again after a failed start, whatever the restart policy says.
        """
        if (found := await self._request(self._engine.container, container)) is not None:
            seen = _read(found)
            if seen.state.error and seen.host_config.restart_policy.name not in ("", "no"):
                log.info(
                    "starting a container that Docker could not", extra=kv(container=seen.name)
                )
                await self._request(self._engine.start, container)

    async def _create_default_network(self) -> NodeWarning | None:
        """Create the network "weave" unless it exists; return a warning if it cannot serve."""
        addresses = self._pools.addresses
        families = addresses.plan.families
        self._lacks_ipv6 = False
        try:
            found = await self._request(self._engine.network, DEFAULT_NETWORK)
            if found is None or found.name != DEFAULT_NETWORK:
                needs_ipv4 = Family.IPV4 not in families and await self._request(
                    self._engine.needs_ipv4
                )
                spec = default_spec(addresses, needs_ipv4=needs_ipv4)
                await self._request(self._engine.create_network, spec)
                log.info("Docker network created", extra=kv(name=DEFAULT_NETWORK))
                if needs_ipv4:
                    log.warning("Docker before 28 requires IPv4, so containers get an unused /32")
                return None
        except WeftError as err:
            text = f'cannot create the Docker network "{DEFAULT_NETWORK}": {err}'
            return NodeWarning(WarningCode.DOCKER_NETWORK, text, "see the log of dockerd")
        self._lacks_ipv6 = Family.IPV6 in families and not found.ipv6
        if not (reason := defect(found, addresses)):
            return None
        remedy = f"run 'docker network rm {DEFAULT_NETWORK}'; the node then creates it"
        text = f'the Docker network "{DEFAULT_NETWORK}" {reason}'
        return NodeWarning(WarningCode.DOCKER_NETWORK, text, remedy)

    async def _give_our_ipam(self, network: str) -> None:
        """Replace a new network that has Docker's IPAM by the same with ours.

        ``docker network create -d weave`` leaves the addresses to Docker, whose daemons would all
        hand out the same ones, and the protocol gives a driver no means to overrule that.
        """
        found = await self._request(self._engine.network, network)
        if found is None or found.ipam.driver != "default":
            return
        try:
            await self._request(self._replace, found)
        finally:
            self._trigger.set()  # if the old network stays, the comparison warns of it
        log.info("Docker network recreated with the node's IPAM", extra=kv(name=found.name))

    def _replace(self, found: NetworkInfo) -> None:
        spec = with_our_ipam(found, self._pools.addresses)
        self._engine.remove_network(found.id)
        self._engine.create_network(spec)

    async def _request(self, call: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return await anyio.to_thread.run_sync(
            lambda: call(*args, **kwargs), abandon_on_cancel=True, limiter=self._limiter
        )


def _containers_by_port(networks: list[NetworkInfo]) -> dict[str, str]:
    members = (each for network in networks for each in (network.containers or {}).items())
    return {port_of(member.endpoint): container for container, member in members}


def _read(container: dict[str, Any]) -> _Container:
    try:
        return msgspec.convert(container, _Container)
    except msgspec.ValidationError as err:
        raise EngineError(f"cannot read Docker's description of a container: {err}") from err


def _own_ipam(network: NetworkInfo) -> NodeWarning:
    return NodeWarning(
        WarningCode.DOCKER_NETWORK,
        f'the Docker network "{network.name}" has Docker\'s own IPAM, which hands out the same '
        "addresses on every host",
        "create it again with --ipam-driver weave",
        network.name,
    )


async def _logged(step: Callable[..., Awaitable[None]], *args: str) -> None:
    """Run a step; a failure is only logged, since the next comparison makes up for it."""
    try:
        with suppress(StoppedError):
            await step(*args)
    except WeftError as err:
        log.warning("cannot synchronise with Docker", extra=kv(err=err))


def default_spec(addresses: Addresses, *, needs_ipv4: bool) -> NetworkSpec:
    """Return the network "weave". ``needs_ipv4``: this Docker has no networks without it."""
    plan, numbers = addresses.plan, addresses.default_subnet
    subnets = dict.fromkeys((*([numbers] if needs_ipv4 else ()), *plan.networks(numbers)))
    return NetworkSpec(
        DEFAULT_NETWORK,
        DRIVERS[1],
        Ipam(DRIVERS[1], [Subnet(str(each)) for each in subnets]),
        options={MULTICAST: "true"},
        ipv4=numbers in subnets,
        ipv6=Family.IPV6 in plan.families,
    )


def with_our_ipam(found: NetworkInfo, addresses: Addresses) -> NetworkSpec:
    """Return a network that has Docker's IPAM as it would be with ours."""
    config = {
        # the first address is what Docker makes up if the user names no gateway
        subnet: replace(each, gateway="") if each.gateway == str(subnet[1]) else each
        for subnet, each in _subnets(found).items()
        if _is_ours(subnet, addresses) or not is_dockers_choice(subnet)
    }
    numbers = [each for each in map(addresses.plan.number, config) if each is not None]
    numbers = numbers or [addresses.default_subnet]
    versions = {each.version for each in config}
    if found.ipv4 and 4 not in versions:
        config |= {each: Subnet(str(each)) for each in numbers}
    if found.ipv6 and 6 not in versions:
        config |= {mapped: Subnet(str(mapped)) for mapped in map(addresses.plan.mapped, numbers)}
    kept = (found.internal, found.attachable, found.options, found.labels, found.ipv4, found.ipv6)
    return NetworkSpec(found.name, found.driver, Ipam(found.driver, [*config.values()]), *kept)


def defect(found: NetworkInfo, addresses: Addresses) -> str:
    """Return why a network cannot serve as the network "weave"; "" if it can."""
    if found.driver not in DRIVERS:
        return f'has the driver "{found.driver}"'
    subnets = _subnets(found)
    for each in subnets:
        if each.version == 6 and not _is_ours(each, addresses):
            return f"has the subnet {each}, in which the node has no addresses"
    if not any(_is_ours(each, addresses) for each in subnets):
        return f"is outside the address range {addresses.universe}"
    if not found.ipv4 and Family.IPV4 in addresses.plan.families:
        return "has no IPv4"
    return ""


def _is_ours(subnet: Network, addresses: Addresses) -> bool:
    plan = addresses.plan
    numbers = plan.number(subnet)
    is_served = isinstance(subnet, IPv4Network) or Family.IPV6 in plan.families
    return is_served and numbers is not None and numbers.overlaps(addresses.universe)


def _subnets(network: NetworkInfo) -> dict[Network, Subnet]:
    found = {}
    for each in network.ipam.config or ():
        with contextlib.suppress(ValueError):
            found[ip_network(each.subnet, strict=False)] = each
    return found
