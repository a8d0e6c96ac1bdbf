"""Finds a container by name, in ``ip netns``, podman, Docker and the runtimes that serve the CRI.

The search queries root's podman and Docker, the sockets that the environment names, and the
runtimes of the user who ran the command with sudo. If podman serves no socket, its command is used.
In a CRI runtime (containerd, CRI-O), the search finds a pod. It accepts the name or id of the pod,
or of a container in the pod. For any other container, users give ``--pid`` or ``--netns``.

The search runs in the command ``weft`` and not in the daemon, because the command sees the host as
its user does.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import AccessDeniedError, ConfigError
from weftnet.containers.runtimes.api_client import EngineError, NoResponseError
from weftnet.containers.runtimes.description import hostnames
from weftnet.containers.runtimes.docker import User, inspect_by_podman, inspect_by_socket
from weftnet.linux.interface_names import check_container_id

NAMED: Final = Path("/var/run/netns")
PODMAN_SOCKET: Final = Path("/run/podman/podman.sock")
DOCKER_SOCKET: Final = Path("/var/run/docker.sock")
#: Directory of the sockets of users who are not root.
USERS: Final = Path("/run/user")
#: Sockets of a user's podman and Docker, in the directory of the user's sockets.
_USER_SOCKETS: Final = ("podman/podman.sock", "docker.sock")
#: Directory in which a user's podman keeps its containers, in the user's home.
_USER_STORAGE: Final = ".local/share/containers/storage"
#: Variables in which the commands ``podman`` and ``docker`` themselves look for a socket.
_SOCKET_VARIABLES: Final = ("CONTAINER_HOST", "DOCKER_HOST")
#: Sockets on which containerd, CRI-O, cri-dockerd and the containerd of k3s serve the CRI.
CRI_SOCKETS: Final = (
    Path("/run/containerd/containerd.sock"),
    Path("/run/crio/crio.sock"),
    Path("/var/run/cri-dockerd.sock"),
    Path("/run/k3s/containerd/containerd.sock"),
)
#: The variable that names another CRI socket, as ``unix:///path``. crictl reads the same variable.
CRI_VARIABLE: Final = "CONTAINER_RUNTIME_ENDPOINT"
_REMEDY: Final = "name its namespace with --netns or a process of it with --pid"


class UnknownContainerError(ConfigError):
    """None of the queried runtimes knows the container."""


class Container(msgspec.Struct, frozen=True):
    """A container or pod: its whole id, the path to its network namespace, and a name for people.

    ``netns`` is "" while the container does not run. ``label`` is the name that the user gave the
    container, or ``namespace/name`` for a pod. ``names`` are its DNS names. For a container of
    Docker or podman, ``description`` is the runtime's description. ``socket`` is the socket from
    which the description came, if any.
    """

    ident: str
    netns: str
    label: str = ""
    names: tuple[str, ...] = ()
    on_host_network: bool = False
    description: dict[str, Any] = {}
    socket: Path | None = None


class _Search(msgspec.Struct):
    """The progress of a search: the runtimes asked and their errors, both for messages."""

    name: str
    asked: list[str] = msgspec.field(default_factory=list)
    errors: list[str] = msgspec.field(default_factory=list)
    #: A socket that this user may not open; "" if there was none.
    denied: str = ""

    def query(self, who: str, inspect: Callable[[], dict[str, Any] | None]) -> Container | None:
        """Query one Docker or podman, which messages call ``who``. Return the container or None."""
        try:
            found = inspect()
        except NoResponseError as err:
            self.asked.append(f"{who} ({err})")
            if err.denied:
                self.denied = who
            return None
        except EngineError as err:
            self.errors.append(f'{who} says "{err}"')
            return None
        self.asked.append(who)
        return None if found is None else _container(found)


def find(name: str) -> Container:
    """Find a running container by its name or id, as :func:`look_up` does.

    Raises:
        ConfigError: for the reasons of :func:`look_up`, or because the container does not run.
    """
    found = look_up(name)
    if not found.netns:
        raise ConfigError(f'container "{name}" is not running; start it first')
    if found.on_host_network:
        raise ConfigError(f'container "{name}" uses the host\'s network; run weft expose instead')
    return found


def look_up(name: str) -> Container:
    """Find a container by its name, its id or the beginning of its id.

    A pod's name may have its Kubernetes namespace before it: ``namespace/name``.

    Raises:
        UnknownContainerError: no runtime knows the container; the message lists those asked.
        ConfigError: the name is not valid, or matches several containers, or the container has no
            network namespace of its own, or a runtime returned an error. The message has the
            runtime's own words.
    """
    check_name(name)
    search = _Search(name)
    found = None if "/" in name else _search_containers(search)
    found = found or _search_pods(search)
    if found is not None:
        return found
    if search.denied:
        raise AccessDeniedError(f"permission denied for {search.denied}; run as root")
    if search.errors:
        raise ConfigError(
            f'container "{name}" cannot be looked up: {"; ".join(search.errors)}; {_REMEDY}'
        )
    raise UnknownContainerError(
        f'container "{name}" is not known here; asked: '
        f"{', '.join(search.asked) or 'none, as no runtime serves the CRI'}; {_REMEDY}"
    )


def check_name(name: str) -> None:
    """Check that ``name`` has the form of a container id, or of two with a ``/`` between them.

    Raises:
        ConfigError: the name has another form.
    """
    for part in name.split("/", 1):
        check_container_id(part)


def _search_containers(search: _Search) -> Container | None:
    """Search the names of ``ip netns`` and the containers of podman and Docker."""
    name = search.name
    search.asked.append("ip netns")
    if _exists(NAMED / name):
        return Container(name, str(NAMED / name))
    user = User.of(os.environ)
    for socket in dict.fromkeys(_docker_sockets(user)):
        if _exists(socket):
            found = search.query(
                str(socket), partial(inspect_by_socket, socket, name, may_start=True)
            )
            if found is not None:
                return msgspec.structs.replace(found, socket=socket)
    podman = shutil.which("podman")
    if podman is None:
        return None
    found = search.query(podman, partial(inspect_by_podman, podman, name))
    if found is not None or user is None or os.geteuid() != 0:
        return found
    if not _exists(user.home / _USER_STORAGE):
        return None  # this user has no containers, and running podman would create its storage
    return search.query(f"{podman} of {user.name}", partial(inspect_by_podman, podman, name, user))


def _docker_sockets(user: User | None) -> Iterator[Path]:
    """Yield the possible sockets of podman and Docker.

    Those that the environment names come first, the user's own last.
    """
    for variable in _SOCKET_VARIABLES:
        scheme, _, path = os.environ.get(variable, "").partition("://")
        if scheme == "unix" and path.startswith("/"):
            yield Path(path)
    yield PODMAN_SOCKET
    yield DOCKER_SOCKET
    if user is not None:
        for name in _USER_SOCKETS:
            yield user.runtime_directory(USERS) / name


def _search_pods(search: _Search) -> Container | None:
    """Search the pods of the runtimes that speak the CRI."""
    name = search.name
    sockets = cri_sockets()
    if not sockets:
        return None
    from weftnet.containers.runtimes.cri.client import CriError, find_pod

    for socket in sockets:
        try:
            found = find_pod(socket, name)
        except CriError as err:
            search.asked.append(f"{socket} ({err})")
            continue
        search.asked.append(str(socket))
        if found is None:
            continue
        pod, netns = found.pod, found.netns
        label = pod.label if pod.label.isprintable() else ""
        if pod.ready and not netns:
            # cri-dockerd does not give the path, but Docker has a container with the same id
            netns = _docker_netns(pod.ident)
            if not netns:
                raise ConfigError(
                    f'container "{name}": the runtime at {socket} does not report its network '
                    f"namespace; {_REMEDY}"
                )
        return Container(check_container_id(pod.ident), netns, label)
    return None


def cri_sockets(
    seen: Callable[[str], str] = str, exists: Callable[[Path], bool] = os.path.exists
) -> list[Path]:
    """Return the existing sockets of CRI runtimes.

    If the environment names a socket, return only that one, even if it does not exist. ``seen``
    converts a path of the host to the path at which this process sees it.
    """
    endpoint = os.environ.get(CRI_VARIABLE, "")
    if not endpoint:
        places = [Path(seen(str(socket))) for socket in CRI_SOCKETS]
        return [place for place in places if exists(place)]
    path = endpoint.removeprefix("unix://")
    if not path.startswith("/"):
        raise ConfigError(f'{CRI_VARIABLE}: "{endpoint}" has to be unix:// and an absolute path')
    return [Path(seen(path))]


def _docker_netns(ident: str) -> str:
    try:
        found = inspect_by_socket(DOCKER_SOCKET, ident) if _exists(DOCKER_SOCKET) else None
    except NoResponseError, EngineError:
        return ""
    return "" if found is None else _container(found).netns


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError:  # the user may not read the directory
        return False


def _container(found: dict[str, Any]) -> Container:
    """Convert a container's description from Docker's API."""
    ident = check_container_id(str(found.get("Id", "")))
    state = found.get("State")
    pid = state.get("Pid") if isinstance(state, dict) else None
    runs = isinstance(pid, int) and pid > 0
    netns = f"/proc/{pid}/ns/net" if runs else ""
    settings = found.get("HostConfig")
    mode = str(settings.get("NetworkMode", "")) if isinstance(settings, dict) else ""
    name = str(found.get("Name") or "").lstrip("/")
    label = name if name.isprintable() else ""
    return Container(ident, netns, label, hostnames(found), mode == "host", found)
