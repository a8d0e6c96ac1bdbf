"""Reads the description that Docker or podman gives of a container: its names, networks and paths.

Ref: Docker Engine API, "Inspect a container"; podman-container-inspect(1).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from ipaddress import ip_interface
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from weftnet.base.ip import Interface
from weftnet.containers.runtimes.api_client import EngineError, NoResponseError
from weftnet.containers.runtimes.docker import inspect_by_socket

LABEL: Final = "weftnet.names"
_COMPOSE: Final = "com.docker.compose."
#: Host names and aliases that a runtime generates are a prefix of the container's id.
_SHORT_ID_LEN: Final = 12

#: A function that changes a container's DNS names. Its arguments are the container's id, the names
#: to add, and the names to remove.
Rename = Callable[[str, Iterable[str], Iterable[str]], Awaitable[None]]
#: The prefix of podman's own API, which Docker does not have.
_LIBPOD: Final = "/v4.0.0/libpod"


class Joined(NamedTuple):
    """A container's network, of any driver. ``links`` are pairs of an alias and a name."""

    name: str
    addresses: tuple[Interface, ...]
    internal: bool
    links: tuple[tuple[str, str], ...] = ()


class DescribedEndpoint(msgspec.Struct, rename="pascal"):
    """A container's endpoint on a network. ``gw_priority`` is None before Docker 28."""

    endpoint: str = msgspec.field(default="", name="EndpointID")
    network: str = msgspec.field(default="", name="NetworkID")
    address: str = msgspec.field(default="", name="IPAddress")
    length: int = msgspec.field(default=0, name="IPPrefixLen")
    address6: str = msgspec.field(default="", name="GlobalIPv6Address")
    length6: int = msgspec.field(default=0, name="GlobalIPv6PrefixLen")
    gateway: str = ""
    gateway6: str = msgspec.field(default="", name="IPv6Gateway")
    gw_priority: int | None = None
    aliases: list[str] = []
    links: list[str] = []

    @property
    def priority(self) -> int:
        """The priority of its gateway."""
        return self.gw_priority or 0


class HostPort(msgspec.Struct, rename="pascal"):
    """A port of the host that the runtime has reserved."""

    host_ip: str = ""
    host_port: str = ""


class _NetworkSettings(msgspec.Struct, rename="pascal"):
    sandbox_key: str = ""
    networks: dict[str, DescribedEndpoint] = {}
    ports: dict[str, list[HostPort]] = {}


class _Config(msgspec.Struct, rename="pascal"):
    hostname: str = ""
    domainname: str = ""
    env: list[str] = []
    labels: dict[str, str] = {}
    stop_signal: str = ""


class _RestartPolicy(msgspec.Struct, rename="pascal"):
    name: str = ""


class _HostConfig(msgspec.Struct, rename="pascal"):
    dns: list[str] = []
    network_mode: str = ""
    pid_mode: str = ""
    ipc_mode: str = ""
    restart_policy: _RestartPolicy = msgspec.field(default_factory=_RestartPolicy)


class _Health(msgspec.Struct, rename="pascal"):
    status: str = ""


class _State(msgspec.Struct, rename="pascal"):
    error: str = ""
    running: bool = False
    paused: bool = False
    health: _Health = msgspec.field(default_factory=_Health)


class Description(msgspec.Struct, rename="pascal"):
    """A container, as an inspection or a list describes it; only a list has ``names``."""

    id: str = ""
    name: str = ""
    names: list[str] = []
    state: _State = msgspec.field(default_factory=_State)
    config: _Config = msgspec.field(default_factory=_Config)
    host_config: _HostConfig = msgspec.field(default_factory=_HostConfig)
    network_settings: _NetworkSettings = msgspec.field(default_factory=_NetworkSettings)

    @property
    def networks(self) -> dict[str, DescribedEndpoint]:
        """The endpoints by the names of their networks."""
        return self.network_settings.networks

    def hostnames(self, only: Iterable[str] | None = None) -> tuple[str, ...]:
        """Return the container's DNS names.

        These are its name, its host name if the user set one, and its aliases in the runtime's
        networks. The label ``weftnet.names`` adds further names, separated by commas. A Compose
        service also gets the name ``SERVICE.PROJECT``, because another project may use the same
        alias. A fully qualified name ends in a dot.

        If ``only`` is given, only the aliases in those networks count.
        """
        host, domain, labels = self.config.hostname, self.config.domainname, self.config.labels
        names = [self.name.lstrip("/")]
        names.append(
            f"{host}.{domain}." if host and domain else f"{host}." if "." in host else host
        )
        for network in self.networks if only is None else only:
            names += self.networks[network].aliases
        service, project = (labels.get(f"{_COMPOSE}{key}") for key in ("service", "project"))
        if service and project and labels.get(f"{_COMPOSE}oneoff") != "True":
            names.append(f"{service}.{project}")
        names += labels.get(LABEL, "").split(",")
        made = self.id[:_SHORT_ID_LEN]
        return tuple(dict.fromkeys(name for one in names if (name := one.strip()) and name != made))

    def generated_names(self) -> tuple[str, ...]:
        """Return the short ID and the host name.

        Newer versions of Docker list both in ``DNSNames``. They are added here because Docker 20.10
        does not have that field.
        """
        return self.id[:_SHORT_ID_LEN], self.config.hostname

    def joined_networks(self, internal: Iterable[str]) -> list[Joined]:
        """Return the networks in the order in which Docker's resolver searches them.

        Docker sorts by gateway priority, then puts the ``internal`` networks last, then sorts by
        the number of gateways, and finally by name. The default bridge has no DNS names, so it
        comes after all others.
        """
        internal, ranked = set(internal), {}
        for name, endpoint in self.networks.items():
            addresses = []
            for address, length in (
                (endpoint.address, endpoint.length),
                (endpoint.address6, endpoint.length6),
            ):
                with suppress(ValueError):
                    addresses.append(ip_interface(f"{address}/{length}"))
            pairs = (link.lower().split(":") for link in endpoint.links)
            links = tuple((pair[-1].rpartition("/")[2], pair[0].lstrip("/")) for pair in pairs)
            gateways = bool(endpoint.gateway) + bool(endpoint.gateway6)
            rank = (name == "bridge", -endpoint.priority, name in internal, -gateways, name)
            ranked[rank] = Joined(name, tuple(addresses), name in internal, links)
        return [ranked[rank] for rank in sorted(ranked) if ranked[rank].addresses]

    def guards_queries(self) -> bool:
        """Return whether Docker's resolver keeps the container's queries inside internal networks.

        Old versions of Docker do not: if the host's resolver is on a loopback address, they query
        it from the host's namespace. A new version is recognised by the field ``GwPriority``. All
        versions query the servers of ``--dns`` from the container's namespace.
        """
        is_new = any(each.gw_priority is not None for each in self.networks.values())
        return is_new or bool(self.host_config.dns)


def read_description(found: object) -> Description:
    """Convert decoded JSON to a Description.

    Runtimes differ in their types, so a value of an unexpected type counts as empty.
    """
    described: Description = _read(found, _declared())
    return described


@cache
def _declared() -> inspect.Type:
    return inspect.type_info(Description)


def _read(value: object, kind: inspect.Type) -> Any:
    table = value if isinstance(value, dict) else {}
    match kind:
        case inspect.StructType():
            given = (each for each in kind.fields if each.encode_name in table)
            return kind.cls(
                **{field.name: _read(table[field.encode_name], field.type) for field in given}
            )
        case inspect.DictType():
            return {key: _read(each, kind.value_type) for key, each in table.items()}
        case inspect.ListType() if isinstance(value, list):
            return [_read(each, kind.item_type) for each in value]
        case inspect.ListType():
            return []
        case inspect.StrType():
            return str(value or "")
    return value if isinstance(value, int) else 0


def hostnames(found: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the DNS names of a container; see :meth:`Description.hostnames`."""
    return read_description(found).hostnames()


def fetch_hostnames(sockets: Iterable[Path], ident: str) -> tuple[str, ...]:
    """Return the names of a container of the runtimes at ``sockets``; empty if it is unknown."""
    for socket in filter(Path.exists, sockets):
        try:
            found = inspect_by_socket(socket, ident)
        except NoResponseError, EngineError:
            continue
        if found is not None:
            return hostnames(found)
    return ()


def variable(found: Mapping[str, Any], name: str) -> str:
    """Return the value of one of the container's environment variables; "" if it is not set."""
    pairs = (each.partition("=") for each in read_description(found).config.env)
    return {key: value for key, _, value in pairs}.get(name, "")


def own_names(found: Mapping[str, Any]) -> list[str]:
    """Return the names under which the container looks itself up, the full one first."""
    config = read_description(found).config
    host, domain = config.hostname.rstrip("."), config.domainname.rstrip(".")
    full = f"{host}.{domain}" if host and domain else host
    return [name for name in dict.fromkeys((full, host, host.partition(".")[0])) if name]


def aliases(found: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the DNS names that the container keeps if it is renamed."""
    return hostnames({**found, "Name": ""})


def runtime_paths(found: Mapping[str, Any], socket: Path | None) -> dict[str, str]:
    """Return the paths by which the node can watch a container, as the fields of an Origin.

    The result is empty if neither Docker nor podman runs the container.

    ``socket`` is the socket from which the description came. If podman serves that socket, the
    result names podman's files instead. podman's API service ends when it is idle, while its
    containers keep running.
    """
    if socket is not None:
        with suppress(NoResponseError, EngineError):
            found = inspect_by_socket(socket, str(found["Id"]), _LIBPOD, may_start=True) or found
    if found.get("PidFile") and found.get("StaticDir"):
        return {"pid_file": str(found["PidFile"]), "directory": str(found["StaticDir"])}
    return {} if socket is None else {"socket": str(socket)}
