"""The DNS names of a Docker or podman container.

These are its name, its host name if the user set one, its aliases in the runtime's networks, and
those in its label ``weftnet.names``, separated by commas. A service of Compose is also
``SERVICE.PROJECT``, since its alias may be that of another project too. A full name ends in a dot.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from weftnet.containers.runtimes.docker import InspectError, NoResponseError, inspect_by_socket

LABEL: Final = "weftnet.names"
#: Host names and aliases that a runtime generates are a prefix of the container's id.
_SHORT_ID_LEN: Final = 12

#: Changes a container's DNS names: its id, the names that it gets, and those that it loses.
Rename = Callable[[str, Iterable[str], Iterable[str]], Awaitable[None]]


def hostnames(found: Mapping[str, Any], only: Iterable[str] | None = None) -> tuple[str, ...]:
    """Return the names in a container's description from Docker's API.

    ``only`` names the networks whose aliases count, if not all do.
    """
    ident = str(found.get("Id", ""))
    config = _table(found.get("Config"))
    names = [str(found.get("Name") or "").lstrip("/")]
    host, domain = str(config.get("Hostname") or ""), str(config.get("Domainname") or "")
    names.append(f"{host}.{domain}." if host and domain else f"{host}." if "." in host else host)
    networks = _table(_table(found.get("NetworkSettings")).get("Networks"))
    for network in networks if only is None else only:
        aliases = _table(networks[network]).get("Aliases")
        names += map(str, aliases if isinstance(aliases, list) else ())
    labels = _table(config.get("Labels"))
    service, project = (labels.get(f"com.docker.compose.{key}") for key in ("service", "project"))
    if service and project:
        names.append(f"{service}.{project}")
    names += str(labels.get(LABEL) or "").split(",")
    made = ident[:_SHORT_ID_LEN]
    return tuple(dict.fromkeys(name for each in names if (name := each.strip()) and name != made))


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
