"""Random Compose projects that share the names of services, aliases and networks."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass

#: The network that all projects may join, as they do for a reverse proxy.
SHARED = "edge"
SERVICES = ("web", "app", "db")
ALIASES = ("db", "cache", "api.example.test")


@dataclass(frozen=True)
class Network:
    """A network; ``prefix`` is the first three octets of its /24, if the user gives one."""

    name: str
    internal: bool = False
    prefix: str = ""
    gateway: str = ""

    @property
    def subnet(self):
        """The subnet, or ""."""
        return self.prefix and f"{self.prefix}.0/24"


@dataclass(frozen=True)
class Link:
    """A service on a network."""

    network: Network
    aliases: tuple[str, ...]
    address: str


@dataclass(frozen=True)
class Service:
    """A service. ``host`` is 0 or 1; ``port`` leads to port 80, unless it is 0."""

    project: str
    name: str
    host: int
    scale: int
    port: int
    links: tuple[Link, ...]

    @property
    def containers(self):
        """The names that Compose gives to the replicas."""
        return [f"{self.project}-{self.name}-{index + 1}" for index in range(self.scale)]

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
        networks = [Network(SHARED)]
        for name in chance.sample(("front", "back", "jobs"), chance.choice((2, 2, 3))):
            prefix = chance.choice(("", f"10.{next(octets)}.{chance.randrange(1, 255)}"))
            gateway = prefix and chance.choice(("", f"{prefix}.1"))
            networks.append(Network(f"{project}_{name}", chance.random() < 0.4, prefix, gateway))
        for name, last in zip(SERVICES, chance.sample((10, 20, 100, 200, 254), 3), strict=True):
            scale = chance.choice((1, 1, 1, 2))
            links = tuple(
                Link(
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
            yield Service(project, name, chance.randrange(2), scale, port, links)


def _has_all_features(services):
    links = [link for service in services for link in service.links]
    first, second = (networks_of(one for one in services if one.host == at) for at in (0, 1))
    return (
        len(set(first) & set(second)) >= 3
        and any(one.scale > 1 for one in services)
        and any(one.port and len(one.links) > 1 for one in services)
        and any(one.is_internal for one in services)
        and any(link.address for link in links)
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
        ipam = _present(driver="default" if driver == "bridge" else driver, config=config)
        own = {"driver": driver, "ipam": ipam, "internal": one.internal, "enable_ipv6": ipv6}
        networks[_key(one)] = {"external": True} if one.name == SHARED else own
    described = {
        one.name: _present(
            image=image,
            command=["sleep", "3600"],
            scale=one.scale,
            ports=one.port and [f"{one.port}:80"],
            networks={
                _key(link.network): _present(aliases=link.aliases, ipv4_address=link.address)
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
