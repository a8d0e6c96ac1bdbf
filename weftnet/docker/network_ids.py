"""The driver's records of Docker's networks, by network ID.

Docker's networks are local to a host. A "network by name" is a subnet of the overlay that has the
same name on all hosts (see :mod:`weftnet.networks.service`). To connect a Docker network with its
namesakes on other hosts, the node *acquires* it: the node registers the Docker network as a user
of the network by name.

An *open* network is one that is not isolated. An *inherited* network is older than its host's named
networks, as Weave Net's are. :mod:`weftnet.docker.subnets` defines placeholders and custom subnets.

Docker passes a network's settings to the driver only once, and never passes its name. Docker's API
has the name, but does not respond while dockerd starts containers at boot. The node therefore keeps
both settings and name in the state file.

Ref: docs/protocol/docker.md#networks.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Final

import anyio

from weftnet.base import ip
from weftnet.base.errors import ConfigError, NoAddressError, WeftError
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.default_pools import DefaultPools
from weftnet.docker.engine import Engine, NetworkInfo, NetworkSpec, api_deadline
from weftnet.docker.gateway_bridge import GatewayBridge
from weftnet.docker.messages import DRIVERS, WAIT_S, NetworkRequest, Reply, parsed
from weftnet.docker.settings import (
    DOCKERS_SPACE,
    Network,
    check_against,
    described,
    noted,
    read_request,
    recovered,
)
from weftnet.docker.specs import with_our_ipam
from weftnet.docker.subnets import is_custom, ring_subnet_of
from weftnet.ipam.service import IpamService
from weftnet.networks.admission import default_gateway
from weftnet.networks.service import NetworkService
from weftnet.state.store import StateStore
from weftnet.state.table import json_table

_PREFIX: Final = "docker-network:"
#: The key of a flag in the state file. The flag exists from the creation of that file until Docker
#: has listed its networks. During that time, Docker may have networks that the node does not know.
_UNLISTED: Final = "docker-networks:unlisted"
_USER: Final = "docker:"
#: Time within which Docker's API must list a network that the driver has just created.
_FRESH_S: Final = scaled(60.0)
_DELETED_MAX: Final = 1024


class Networks:
    """The networks of the driver. An unknown network, such as one of Weave Net, has the defaults.

    A network that is older than the state file has lost its record, and may have been isolated. It
    therefore does not get the defaults, but is treated as if it had just been created. If the node
    ``adopts`` a Weave Net installation, the networks with Weave Net's driver still get the
    defaults.

    For ``reserved``, see :class:`DefaultPools`. ``take_subnets`` receives the custom subnets of all
    networks. It has to be called before Docker can choose one of these subnets for its next bridge.
    At that time, the node may not know the networks' names yet.

    Methods raise WeftError if a network is refused, or if the state file or Docker's API fails.
    """

    def __init__(
        self,
        state: StateStore,
        addresses: IpamService,
        service: NetworkService,
        engine: Engine,
        *,
        adopts: bool = False,
        reserved: Callable[[], Iterable[ip.Network]] = tuple,
        take_subnets: Callable[[set[IPv4Network]], Awaitable[None]] | None = None,
    ) -> None:
        self.service = service
        #: Emits the ID of a network that Docker is creating and that the node has to replace.
        self.needs_replacement = Signal[[str]]()
        self._state = state
        self._addresses = addresses
        self._engine = engine
        self._adopts = adopts
        self._take_subnets = take_subnets
        self.default_pools = DefaultPools(engine, reserved)
        self.gateway_bridge = GatewayBridge(engine, self.default_pools)
        if state.is_new:
            state.set_or_defer(_UNLISTED, "1")
        self._is_unlisted = state.setting(_UNLISTED) is not None
        self._writing = anyio.Lock()
        self._stored = json_table(state, _PREFIX, Network)
        self._known = self._stored.load()
        self._created_at: dict[str, float] = {}
        #: Recently deleted IDs, which a late response of the API must not bring back.
        self._deleted: deque[str] = deque(maxlen=_DELETED_MAX)
        #: The subnets of the networks that the node is about to create again.
        self._replacing: set[str] = set()
        #: Why the last attempt to acquire a network failed.
        self._refusals: dict[str, str] = {}

    def get(self, ident: str) -> Network:
        """Return the settings of a network."""
        return self._known.get(ident, Network())

    async def settings_for(self, ident: str, subnet: IPv4Network) -> Network:
        """Return the settings of a network for an endpoint in ``subnet``.

        If the network's record may have been lost, ask Docker's API instead of using the defaults.
        """
        if ident not in self._known and self._may_be_lost(subnet):
            await self._learn_all()
        return self.get(ident)

    def _may_be_lost(self, subnet: IPv4Network) -> bool:
        return self._is_unlisted and not self._addresses.default_subnet.subnet_of(subnet)

    def _is_lost(self, info: NetworkInfo) -> bool:
        if self._is_unlisted and not (self._adopts and info.driver == DRIVERS[1]):
            return True
        is_user = _USER + info.id in self.service.users().get(info.name, ())
        return is_user and any(each.isolated for each in self.service.named(info.name))

    async def _learn_all(self) -> None:
        with api_deadline():
            listed = await self._engine.networks()
        for info in listed:
            await self.learn(info)

    def named(self, ident: str) -> NamedNetwork | None:
        """Return the network by name to which a Docker network belongs.

        Return None if the name is not known yet, or if a new network is not acquired yet.
        """
        network = self.get(ident)
        if not network.name:
            return None
        found = self.service.get(network.name)
        if found is not None and network.subnet in ("", str(found.subnet)):
            return found
        if not network.inherited and network.name != DEFAULT_NETWORK:
            return None
        # "weave", or an inherited network that is not acquired
        own = network.request(self._addresses.plan)
        subnet = own.subnet or self._addresses.default_subnet
        return NamedNetwork(own.name, subnet, own.gateway, network.internal, isolated=False)

    def names(self) -> list[str]:
        """List the names of the networks."""
        return sorted(each.name for each in self._known.values() if each.name)

    def has(self, subnet: ip.Network) -> bool:
        """Return whether any network has been given this subnet."""
        return any(str(subnet) in (each.subnet, each.subnet6) for each in self._known.values())

    def with_subnet(self, subnet: ip.Network) -> list[str]:
        """List the IDs of the networks for which the user has given this subnet."""
        is_own = is_custom(subnet, self._addresses)
        text = str(subnet if is_own else ring_subnet_of(subnet, self._addresses))
        return [ident for ident, one in self._known.items() if text in (one.subnet, one.subnet6)]

    def is_gateway(self, ring_address: IPv4Address) -> bool:
        """Return whether any network has been given this gateway."""
        given = (each for each in self._known.values() if each.gateways or each.gateways6)
        return any(ring_address in each.ring_gateways(self._addresses.plan) for each in given)

    def expected_gateway(self, subnet: ip.Network) -> ip.Address | None:
        """Return the gateway that a subnet has on all hosts, unless the user gives another."""
        for each in self.service.networks():
            if each.isolated and subnet in self._addresses.plan.networks(each.subnet):
                if each.gateway is None or subnet.version == 4:
                    return each.gateway
                return self._addresses.plan.mapped(each.gateway)
        if isinstance(subnet, IPv4Network) and is_custom(subnet, self._addresses):
            return default_gateway(subnet)
        return None

    def with_token(self, token: str) -> str | None:
        """Return the ID of the network whose placeholder pool has this token as its gateway."""
        return next(
            (ident for ident, network in self._known.items() if token in network.tokens), None
        )

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each network that contradicts those of other hosts."""
        for ident, reason in self._refusals.items():
            network = self.get(ident)
            effect = "is not announced" if network.inherited else "takes no containers"
            yield NodeWarning(
                WarningCode.DOCKER_NETWORK,
                f'the Docker network "{network.name}" {effect}: {reason}',
                f"run 'docker network rm {network.name}', and create it with other settings",
                network.name,
            )
        everywhere = self.service.networks()
        isolated = {each.name for each in everywhere if each.isolated and not each.conflict}
        open_here = {each.name for each in self.service.own() if not each.isolated}
        for name in sorted(isolated.intersection(open_here, self.names())):
            yield NodeWarning(
                WarningCode.DOCKER_NETWORK,
                f'the Docker network "{name}" is isolated on other hosts, but not on this one, '
                "where it is older than the node's release or state file",
                f"run 'docker network rm {name}', and create it again",
                name,
            )

    async def create(self, request: NetworkRequest) -> Reply:
        """Check and store the settings of a new network."""
        chosen: set[ip.Network] = set()
        if dockers := [each.pool for each in request.pools if each.address_space == DOCKERS_SPACE]:
            with api_deadline():
                subnets = [parsed(ip_network, each, "--subnet") for each in dockers]
                chosen = await self.default_pools.chosen(subnets)
        network, problems = read_request(request, self._addresses, chosen)
        if self._replacing.isdisjoint(given := {network.subnet, network.subnet6} - {""}):
            with noted(problems):
                self._check_subnet(network)
            for subnet in map(ip_network, sorted(given)):
                with noted(problems):
                    if is_custom(subnet, self._addresses):
                        await self.service.custom.check_routes(subnet)
        self._replacing -= given
        if len(problems) > 1:
            listed = " ".join(f"({n}) {text}." for n, text in enumerate(problems, 1))
            raise ConfigError(f"the network needs {len(problems)} changes: {listed}")
        for text in problems:
            raise ConfigError(text)
        async with self._writing:
            self._created_at[request.network] = anyio.current_time()
            await self._store(request.network, network)
        await self._take_custom_subnets()
        if network.awaits_replacement:
            self.needs_replacement.emit(request.network)
        return {}

    def replacement(self, found: NetworkInfo) -> NetworkSpec:
        """Return what to create in place of a network with Docker's IPAM.

        The new network's subnets skip the checks of :meth:`create`, because no user would see a
        refusal. A conflict is reported when the first container starts.
        """
        spec = with_our_ipam(found, self.get(found.id), self._addresses)
        self._replacing.update(each.subnet for each in spec.ipam.config or ())
        return spec

    async def delete(self, request: NetworkRequest) -> Reply:
        """Forget a network, and release its use of the network by name."""
        self._deleted.append(request.network)
        await self._forget(request.network)
        await self._drop_removed(request.network)
        return {}

    async def learn(self, info: NetworkInfo) -> None:
        """Store a network's name and the other facts from Docker's API, unless they are stored."""
        async with self._writing:
            if not self.get(info.id).name and info.id not in self._deleted:
                if (known := self._known.get(info.id)) is None:
                    known = recovered(info, self._addresses, is_lost=self._is_lost(info))
                await self._store(info.id, described(known, info, self._addresses))

    def settled(self) -> set[str]:
        """Return the IDs of the networks that are old enough to appear in Docker's next listing.

        If that listing lacks one of them, the network has been removed.
        """
        limit = anyio.current_time() - _FRESH_S
        self._created_at = {ident: at for ident, at in self._created_at.items() if at > limit}
        return {
            key
            for key, network in self._known.items()
            if network.name or key not in self._created_at
        }

    async def compare(self, settled: set[str], listed: list[NetworkInfo]) -> None:
        """Make the records agree with a listing that began after the call of :meth:`settled`."""
        for info in listed:
            await self.learn(info)
        if self._is_unlisted:
            await run_in_thread(self._state.set_or_defer, _UNLISTED, None)
            self._is_unlisted = False
        for ident in settled - {each.id for each in listed}:
            await self._forget(ident)
        await self._drop_removed()

    def unacquired(self) -> list[str]:
        """Return the IDs of the networks whose name is known, but which are not acquired yet."""
        users = self.service.users()
        return [
            ident
            for ident, network in self._known.items()
            if network.name
            and not network.awaits_replacement
            # If an inherited network has no recorded subnet, its subnet is outside the allocation
            # range. Such a network is never acquired.
            and (network.subnet or not network.inherited)
            and (ident in self._refusals or _USER + ident not in users.get(network.name, ()))
        ]

    async def acquire(self, ident: str) -> NamedNetwork:
        """Create or join the network by name for a Docker network, and return it."""
        if self.get(ident).awaits_replacement:
            raise ConfigError(
                "the network has Docker's own IPAM, so the node is replacing it; try again, or "
                "create networks with --ipam-driver weave (in Compose: ipam: {driver: weave})"
            )
        if not self.get(ident).name:
            with api_deadline():
                info = await self._engine.network(ident)
            if info is not None:
                await self.learn(info)
        if not (network := self.get(ident)).name:
            raise ConfigError(f"Docker does not list the network {ident[:12]}")
        try:
            with anyio.fail_after(WAIT_S):
                found = await self.service.acquire(
                    network.request(self._addresses.plan), _USER + ident
                )
        except TimeoutError as err:
            text = f"the network \"{network.name}\" got no subnet in time; see 'weft status ipam'"
            raise NoAddressError(text) from err
        except ConfigError as err:
            if ident in self._known and not err.has_warning:
                self._refusals[ident] = str(err)
            raise
        self._refusals.pop(ident, None)
        if ident not in self._known:  # deleted meanwhile
            await self._drop_removed(ident)
        return found

    async def acquire_placeholder(self, token: str) -> tuple[IPv4Network, IPv4Network]:
        """Return the subnet for which a placeholder stands, and the part to allocate from."""
        if self.with_token(token) is None:  # the record was lost with an earlier state file
            await self._learn_all()
        if (ident := self.with_token(token)) is None:
            raise ConfigError("with another network driver, --ipam-driver weave needs a --subnet")
        subnet = (await self.acquire(ident)).subnet
        return subnet, IPv4Network(self.get(ident).ip_range or subnet)

    async def acquire_subnet(self, subnet: ip.Network) -> None:
        """Acquire the networks for which the user has given this subnet.

        If the subnet is in the allocation range, a refusal is ignored here, because several
        networks may share such a subnet. The refusal is reported when Docker creates an endpoint on
        the refused network. For a custom subnet, this method raises the error.
        """
        is_own = is_custom(subnet, self._addresses)
        ring_subnet = None if is_own else ring_subnet_of(subnet, self._addresses)
        if self._is_unlisted if ring_subnet is None else self._may_be_lost(ring_subnet):
            with contextlib.suppress(WeftError):
                await self._learn_all()
        for ident in self.with_subnet(subnet):
            if not self.get(ident).inherited:
                with contextlib.nullcontext() if is_own else contextlib.suppress(ConfigError):
                    await self.acquire(ident)

    async def _drop_removed(self, only: str = "") -> None:
        """Release the networks by name whose Docker network has no record any more.

        ``only`` restricts this to one network ID. Call the method without ``only`` only after a
        listing from Docker has restored any lost records.
        """
        for name, users in list(self.service.users().items()):
            for user in users:
                if user.startswith(_USER + only) and user.removeprefix(_USER) not in self._known:
                    await self.service.drop(name, user)
        await self._take_custom_subnets()

    async def _take_custom_subnets(self) -> None:
        if self._take_subnets is not None:
            given = (IPv4Network(each.subnet) for each in self._known.values() if each.subnet)
            await self._take_subnets({each for each in given if is_custom(each, self._addresses)})

    def _check_subnet(self, network: Network) -> None:
        request = network.request(self._addresses.plan)
        if request.subnet is None or self._addresses.default_subnet.subnet_of(request.subnet):
            return
        others = [each for each in self.service.networks() if not each.conflict]
        if any(each.subnet == request.subnet and not each.isolated for each in others):
            return  # the new network's name is unknown yet, and may be that of the open network
        check_against(request, others)
        for found in filter(None, map(self.named, self._known)):
            if found.isolated and found.subnet == request.subnet:
                raise ConfigError(
                    f'--subnet: the network "{found.name}" has {found.subnet}; leave it out, or '
                    "choose another subnet"
                )

    async def _store(self, ident: str, network: Network) -> None:
        await self._stored.commit({ident: network})
        self._known[ident] = network

    async def _forget(self, ident: str) -> None:
        async with self._writing:
            if ident in self._known:
                await self._stored.commit({ident: None})
                del self._known[ident]
                self._refusals.pop(ident, None)
