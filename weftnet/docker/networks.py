"""The settings of Docker's networks, kept in the state file: Docker passes them only once.

Source of truth: docs/protocol/docker.md#networks.
"""

from __future__ import annotations

import contextlib
from ipaddress import IPv4Network, IPv6Network, ip_interface, ip_network
from typing import Final

import anyio.to_thread
import msgspec

from weftnet.base import ip
from weftnet.base.errors import ConfigError
from weftnet.docker.messages import NetworkRequest, PoolData, Reply, parsed
from weftnet.docker.pools import SPACES, Pools
from weftnet.state.store import SET_SETTING, StateStore

MULTICAST: Final = "works.weave.multicast"
MTU: Final = "com.docker.network.driver.mtu"
_PREFIX: Final = "docker-network:"
_BOOLEANS: Final = {"": True, "1": True, "true": True, "0": False, "false": False}
#: Where Docker's own IPAM takes a subnet from if the user names none, with its prefix length.
_DOCKERS_POOLS: Final = (
    (IPv4Network("172.16.0.0/12"), 16),
    (IPv4Network("192.168.0.0/16"), 20),
    (IPv6Network("fd00::/8"), 64),
)


class Network(msgspec.Struct, frozen=True):
    """The settings of a network. ``gateways`` has those that the user gave, with prefix length.

    Those of IPv6 are apart, where releases without it do not read them. ``ipv6`` is true if
    Docker itself requests such addresses.
    """

    multicast: bool = True
    mtu: int | None = None
    gateways: tuple[str, ...] = ()
    gateways6: tuple[str, ...] = ()
    ipv6: bool = False

    @property
    def fits_ipv6(self) -> bool:
        """False if the kernel would remove IPv6 from an interface with this MTU."""
        return self.mtu is None or self.mtu >= ip.IPV6_MTU_MIN

    def gateway_for(self, address: ip.Interface) -> str:
        """Return the gateway in the subnet of an address; "" leaves outbound access to Docker."""
        found = map(ip_interface, (*self.gateways, *self.gateways6))
        return next((str(each.ip) for each in found if each.network == address.network), "")


class Networks:
    """The networks of the driver. One that is unknown, as Weave Net's are, has the defaults.

    Raises:
        ConfigError: the state file cannot be read.
    """

    def __init__(self, state: StateStore, pools: Pools) -> None:
        self._state = state
        self._pools = pools
        self._known: dict[str, Network] = {}
        for key, value in state.rows("SELECT * FROM setting WHERE key GLOB ?", (f"{_PREFIX}*",)):
            with contextlib.suppress(msgspec.DecodeError):
                self._known[key.removeprefix(_PREFIX)] = msgspec.json.decode(value, type=Network)

    def get(self, network: str) -> Network:
        """Return the settings of a network."""
        return self._known.get(network, Network())

    async def create(self, request: NetworkRequest) -> Reply:
        """Check and store the settings of a new network.

        Raises:
            ConfigError: a setting is invalid, or cannot be stored.
        """
        self._pools.network_created()
        if request.ipv6:
            self._pools.require_ipv6()
        given = (request.options or {}).get("com.docker.network.generic")
        options = (
            {key: str(value) for key, value in given.items()} if isinstance(given, dict) else {}
        )
        gateways, gateways6 = (
            tuple(filter(None, map(self._gateway, pools or ())))
            for pools in (request.ipv4, request.ipv6)
        )
        network = Network(
            _multicast(options), _mtu(options), gateways, gateways6, bool(request.ipv6)
        )
        self._check_ipv6(request, network)
        if network != Network():
            await anyio.to_thread.run_sync(self._store, request.network, network)
            self._known[request.network] = network
        return {}

    async def delete(self, request: NetworkRequest) -> Reply:
        """Forget a network. Raises ConfigError if the state file cannot be written."""
        if request.network in self._known:
            await anyio.to_thread.run_sync(self._state.forget_setting, _PREFIX + request.network)
            self._known.pop(request.network, None)
        return {}

    def _check_ipv6(self, request: NetworkRequest, network: Network) -> None:
        plan = self._pools.addresses.plan
        if (request.ipv6 or ip.Family.IPV4 not in plan.families) and not network.fits_ipv6:
            raise ConfigError(f"{MTU}: IPv6 needs at least {ip.IPV6_MTU_MIN}, not {network.mtu}")
        ours = [each for each in request.ipv6 or () if each.address_space in SPACES]
        if ours and request.ipv4:
            mapped = [
                plan.mapped(parsed(IPv4Network, each.pool, "--subnet")) for each in request.ipv4
            ]
            for each in ours:
                if ip_network(each.pool) not in mapped:
                    raise ConfigError(
                        f"--subnet: {each.pool} does not match the IPv4 subnet; give {mapped[0]}"
                    )

    def _gateway(self, data: PoolData) -> str:
        """Check a subnet, and return its gateway if the user has given one."""
        subnet = parsed(ip_network, data.pool, "--subnet")
        if data.aux_addresses:
            raise ConfigError("--aux-address is not supported; leave addresses out with --ip-range")
        if data.address_space not in SPACES:
            if not is_dockers_choice(subnet):
                self._pools.check(subnet)
            return ""  # Docker's IPAM makes up a gateway that no host has
        gateway = parsed(ip_interface, data.gateway or data.pool, "--gateway")
        return "" if gateway.ip == subnet.network_address else str(gateway)

    def _store(self, network: str, settings: Network) -> None:
        with self._state.change() as connection:
            text = msgspec.json.encode(settings).decode()
            connection.execute(SET_SETTING, (_PREFIX + network, text))


def is_dockers_choice(subnet: ip.Network) -> bool:
    """Return whether a subnet is one that Docker's IPAM picks when the user names none."""
    return any(subnet[0] in pool and subnet.prefixlen == size for pool, size in _DOCKERS_POOLS)


def _multicast(options: dict[str, str]) -> bool:
    for key in options:
        if key.startswith("works.weave.") and key != MULTICAST:
            raise ConfigError(f"unknown option {key}; the driver has {MULTICAST} and {MTU}")
    text = options.get(MULTICAST, "")
    if text.lower() not in _BOOLEANS:
        raise ConfigError(f'{MULTICAST}: "{text}" is neither true nor false')
    return _BOOLEANS[text.lower()]


def _mtu(options: dict[str, str]) -> int | None:
    if (text := options.get(MTU)) is None:
        return None
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 68 <= int(text) < 1 << 16):
        raise ConfigError(f'{MTU}: "{text}" is not a number from 68 to 65535')
    return int(text)
