"""A generator of random Compose projects whose services, aliases and networks share names."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass

#: The network that all projects may join, as they do for a reverse proxy.
SHARED = "edge"
SERVICES = ("web", "app", "db")
ALIASES = ("db", "cache", "api.example.test")
#: Private, and in no default pool of Docker or podman.
_CUSTOM = "172.16."


@dataclass(frozen=True)
class ComposeNetwork:
    """A network; ``prefix`` is the first three octets of its /24, if the user gives one."""

    name: str
    internal: bool = False
    prefix: str = ""
    gateway: str = ""

    @property
    def subnet(self):
        """The subnet, or ""."""
        return self.prefix and f"{self.prefix}.0/24"

    @property
    def is_custom(self):
        """Whether the subnet is outside the address range."""
        return self.prefix.startswith(_CUSTOM)

    @property
    def subnet6(self):
        """The custom IPv6 subnet for a dual stack, or ""."""
        return f"fd42:{self.prefix.rpartition('.')[2]}::/64" if self.is_custom else ""


@dataclass(frozen=True)
class ServiceOnNetwork:
    """A service on a network."""

    network: ComposeNetwork
    aliases: tuple[str, ...]
    address: str

    @property
    def address6(self):
        """The fixed address in the custom IPv6 subnet, or ""."""
        last = self.address.rpartition(".")[2]
        return last and self.network.subnet6.replace("/64", last)


@dataclass(frozen=True)
class ComposeService:
    """A service. ``host`` is 0 or 1; ``port`` leads to port 80, unless it is 0."""

    project: str
    name: str
    host: int
    scale: int
    port: int
    links: tuple[ServiceOnNetwork, ...]

    @property
    def containers(self):
        """The names that Compose gives to the replicas."""
        return [f"{self.project}-{self.name}-{index + 1}" for index in range(self.scale)]

    @property
    def is_single(self):
        """Whether it has one container, with an address that is not fixed."""
        return self.scale == 1 and not all(link.address for link in self.links)

    @property
    def is_internal(self):
        """Whether all of its networks are internal."""
        return all(link.network.internal for link in self.links)


def generate(seed):
    """Return the services of two projects, which together use each feature."""
    chance = random.Random(seed)
    while not _has_all_features(services := list(_services(chance))):
        pass
    return services


def _services(chance):
    ports, octets = itertools.count(8080), iter(chance.sample(range(32, 48), 6))
    for project in ("prod", "test"):
        networks = [ComposeNetwork(SHARED)]
        for name in chance.sample(("front", "back", "jobs"), chance.choice((2, 2, 3))):
            octet = next(octets)
            given = (f"10.{octet}.{chance.randrange(1, 255)}", f"{_CUSTOM}{octet}")
            prefix = chance.choice(("", *given))
            gateway = prefix and chance.choice(("", f"{prefix}.1"))
            networks.append(
                ComposeNetwork(f"{project}_{name}", chance.random() < 0.4, prefix, gateway)
            )
        for name, last in zip(SERVICES, chance.sample((10, 20, 100, 200, 254), 3), strict=True):
            scale = chance.choice((1, 1, 1, 2))
            links = tuple(
                ServiceOnNetwork(
                    network,
                    tuple(chance.sample(ALIASES, chance.choice((0, 0, 1, 2)))),
                    chance.choice(("", f"{network.prefix}.{last}"))
                    if network.prefix and scale == 1
                    else "",
                )
                for network in chance.sample(networks, chance.choice((1, 1, 2, 2, 3)))
            )
            is_open = not all(link.network.internal for link in links)
            port = next(ports) if is_open and scale == 1 and chance.random() < 0.5 else 0
            yield ComposeService(project, name, chance.randrange(2), scale, port, links)


def _has_all_features(services):
    links = [link for service in services for link in service.links]
    first, second = (networks_of(one for one in services if one.host == at) for at in (0, 1))
    return (
        len(set(first) & set(second)) >= 3
        and any(one.scale > 1 for one in services)
        and any(one.port and len(one.links) > 1 for one in services)
        and any(one.is_internal for one in services)
        and any(link.address and not link.network.is_custom for link in links)
        and any(link.address6 and link.network in set(first) & set(second) for link in links)
        and {one.host for one in services if one.is_single} == {0, 1}
        and any(link.aliases for link in links)
    )


def networks_of(services):
    """List the networks of the services, each once."""
    return list(dict.fromkeys(link.network for service in services for link in service.links))


def compose_file(services, driver, image, ipv6):
    """Return the Compose file of one project. Only its drivers depend on ``driver``."""
    networks = {}
    for one in networks_of(services):
        config = [_present(subnet=one.subnet, gateway=one.gateway)] if one.subnet else []
        config += [{"subnet": one.subnet6}] if ipv6 and one.subnet6 else []
        ipam = _present(driver="default" if driver == "bridge" else driver, config=config)
        own = {"driver": driver, "ipam": ipam, "internal": one.internal, "enable_ipv6": ipv6}
        networks[_key(one)] = {"external": True} if one.name == SHARED else own
    described = {
        one.name: _present(
            image=image,
            command=["sleep", "3600"],
            restart="always",
            stop_signal="SIGKILL",
            scale=one.scale,
            ports=one.port and [f"{one.port}:80"],
            networks={
                _key(link.network): _present(
                    aliases=link.aliases,
                    ipv4_address=link.address,
                    ipv6_address=ipv6 and link.address6,
                )
                for link in one.links
            },
        )
        for one in services
    }
    return {"services": described, "networks": networks}


def _key(network):
    return network.name.rpartition("_")[2]


def _present(**values):
    return {key: value for key, value in values.items() if value}
