"""The DNS names, variables and paths in the description of a Docker or podman container.

Source of truth: Docker Engine API, "Inspect a container"; podman-container-inspect(1).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_interface
from pathlib import Path
from typing import Any, Final, NamedTuple

from weftnet.base.ip import Interface
from weftnet.containers.runtimes.docker import InspectError, NoResponseError, inspect_by_socket

LABEL: Final = "weftnet.names"
#: Host names and aliases that a runtime generates are a prefix of the container's id.
_SHORT_ID_LEN: Final = 12

#: Changes a container's DNS names: its id, the names that it gets, and those that it loses.
Rename = Callable[[str, Iterable[str], Iterable[str]], Awaitable[None]]
#: The prefix of podman's own API, which Docker does not have.
_LIBPOD: Final = "/v4.0.0/libpod"


def hostnames(found: Mapping[str, Any], only: Iterable[str] | None = None) -> tuple[str, ...]:
    """Return the names in a container's description from Docker's API.

    These are its name, its host name if the user set one, its aliases in the runtime's networks,
    and those in its label ``weftnet.names``, separated by commas. A service of Compose is also
    ``SERVICE.PROJECT``, since its alias may be that of another project too. A full name ends in a
    dot.

    ``only`` names the networks whose aliases count, if not all do.
    """
    ident = str(found.get("Id", ""))
    config = _table(found.get("Config"))
    names = [str(found.get("Name") or "").lstrip("/")]
    host, domain = str(config.get("Hostname") or ""), str(config.get("Domainname") or "")
    names.append(f"{host}.{domain}." if host and domain else f"{host}." if "." in host else host)
    networks = _networks(found)
    for network in networks if only is None else only:
        aliases = networks[network].get("Aliases")
        names += map(str, aliases if isinstance(aliases, list) else ())
    labels = _table(config.get("Labels"))
    service, project = (labels.get(f"com.docker.compose.{key}") for key in ("service", "project"))
    if service and project and labels.get("com.docker.compose.oneoff") != "True":
        names.append(f"{service}.{project}")
    names += str(labels.get(LABEL) or "").split(",")
    made = ident[:_SHORT_ID_LEN]
    return tuple(dict.fromkeys(name for each in names if (name := each.strip()) and name != made))


def generated_names(found: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the rest of Docker's ``DNSNames``, which 20.10 lacks: short ID and host name."""
    return str(found.get("Id", ""))[:_SHORT_ID_LEN], str(_config(found).get("Hostname") or "")


class Joined(NamedTuple):
    """A container's network, of any driver. ``links`` are pairs of an alias and a name."""

    name: str
    addresses: tuple[Interface, ...]
    internal: bool
    links: tuple[tuple[str, str], ...] = ()


def joined_networks(found: Mapping[str, Any], internal: Iterable[str]) -> list[Joined]:
    """Return the networks in the order in which Docker's resolver searches them.

    That is by gateway priority, the ``internal`` ones last, by the number of gateways, and by name.
    The default bridge has no names, so it comes last of all.
    """
    internal, ranked = set(internal), {}
    for name, each in _networks(found).items():
        addresses = []
        for kind in ("IP", "GlobalIPv6"):
            with suppress(ValueError):
                length = each.get(f"{kind}PrefixLen")
                addresses.append(ip_interface(f"{each.get(f'{kind}Address')}/{length}"))
        pairs = (str(one).lower().split(":") for one in each.get("Links") or ())
        links = tuple((pair[-1].rpartition("/")[2], pair[0].lstrip("/")) for pair in pairs)
        gateways = bool(each.get("Gateway")) + bool(each.get("IPv6Gateway"))
        rank = (name == "bridge", -(each.get("GwPriority") or 0), name in internal, -gateways, name)
        ranked[rank] = Joined(name, tuple(addresses), name in internal, links)
    return [ranked[rank] for rank in sorted(ranked) if ranked[rank].addresses]


def guards_queries(found: Mapping[str, Any]) -> bool:
    """Return whether Docker's resolver keeps the container's queries inside internal networks.

    Old versions query a resolver on the host's loopback from the host; ``GwPriority`` shows a new
    one. Servers of ``--dns`` are always queried from the container.
    """
    is_new = any("GwPriority" in each for each in _networks(found).values())
    return is_new or bool(_table(found.get("HostConfig")).get("Dns"))


def _networks(found: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    networks = _table(_table(found.get("NetworkSettings")).get("Networks"))
    return {name: _table(each) for name, each in networks.items()}


def fetch_hostnames(sockets: Iterable[Path], ident: str) -> tuple[str, ...]:
    """Return the names of a container of the runtimes at ``sockets``; empty if it is unknown."""
    for socket in filter(Path.exists, sockets):
        try:
            found = inspect_by_socket(socket, ident)
        except (NoResponseError, InspectError):
            continue
        if found is not None:
            return hostnames(found)
    return ()


def _table(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def variable(found: Mapping[str, Any], name: str) -> str:
    """Return the value of one of the container's environment variables; "" if it is not set."""
    listed = _config(found).get("Env")
    pairs = (str(each).partition("=") for each in (listed if isinstance(listed, list) else ()))
    return {key: value for key, _, value in pairs}.get(name, "")


def own_names(found: Mapping[str, Any]) -> list[str]:
    """Return the names under which the container looks itself up, the full one first."""
    config = _config(found)
    host, domain = (str(config.get(key) or "").rstrip(".") for key in ("Hostname", "Domainname"))
    full = f"{host}.{domain}" if host and domain else host
    return [name for name in dict.fromkeys((full, host, host.partition(".")[0])) if name]


def aliases(found: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the DNS names that the container keeps if it is renamed."""
    return hostnames({**found, "Name": ""})


def runtime_paths(found: Mapping[str, Any], socket: Path | None) -> dict[str, str]:
    """Return the fields of the container's Origin; none if it has no such runtime.

    ``socket`` is where the description came from. If podman serves it, its files are named all the
    same: its service ends when idle, while its containers go on.
    """
    if socket is not None:
        with suppress(NoResponseError, InspectError):
            found = inspect_by_socket(socket, str(found["Id"]), _LIBPOD, may_start=True) or found
    if found.get("PidFile") and found.get("StaticDir"):
        return {"pid_file": str(found["PidFile"]), "directory": str(found["StaticDir"])}
    return {} if socket is None else {"socket": str(socket)}


def _config(found: Mapping[str, Any]) -> Mapping[str, Any]:
    config = found.get("Config")
    return config if isinstance(config, dict) else {}
