"""The driver's client for Docker's API.

All fields that the client reads exist since API 1.24, except ``EnableIPv4`` and
``DefaultAddressPools``.

Ref: Docker Engine API, "Networks" and "Containers".
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import anyio
import msgspec

from weftnet.base.errors import WeftError
from weftnet.base.ip import Network
from weftnet.base.threads import run_in_thread
from weftnet.containers.runtimes.api_client import Docker, EngineError
from weftnet.containers.runtimes.description import Description, read_description
from weftnet.docker.messages import DRIVERS

#: Time limit of a request. Docker responds to a request about a container only when the container
#: has started, and that start may have to wait for an address.
_TIMEOUT_S: Final = 60.0
_DEADLINE_S: Final = 10.0
#: Time limit of an inspection that only tests a container's lock.
PROBE_S: Final = 0.5
#: Maximum number of concurrent requests that may wait for a container's start. Each of them
#: occupies a thread until the start is over.
WAITING_MAX: Final = 8
#: The API version of Docker 28, which is the first to allow networks without IPv4.
_OPTIONAL_IPV4: Final = [1, 48]


class Subnet(msgspec.Struct, rename="pascal", omit_defaults=True):
    """A subnet of a network."""

    subnet: str = ""
    ip_range: str = msgspec.field(default="", name="IPRange")
    gateway: str = ""


class Ipam(msgspec.Struct, rename="pascal"):
    """The IPAM driver of a network, and its subnets."""

    driver: str = ""
    config: list[Subnet] | None = None


class Member(msgspec.Struct, rename="pascal"):
    """An endpoint, as a network lists it. ``name`` is that of its container."""

    name: str = ""
    endpoint: str = msgspec.field(default="", name="EndpointID")
    address: str = msgspec.field(default="", name="IPv4Address")
    address6: str = msgspec.field(default="", name="IPv6Address")


class NetworkSpec(msgspec.Struct, rename="pascal"):
    """The settings from which Docker creates a network."""

    name: str
    driver: str
    ipam: Ipam = msgspec.field(name="IPAM")
    internal: bool = False
    attachable: bool = False
    options: dict[str, str] | None = None
    labels: dict[str, str] | None = None
    ipv4: bool = msgspec.field(default=True, name="EnableIPv4")
    ipv6: bool = msgspec.field(default=False, name="EnableIPv6")


class NetworkInfo(NetworkSpec, rename="pascal"):
    """A network as Docker describes it.

    ``containers`` has the network's endpoints. The key is the container's ID, or "ep-" and the
    endpoint's ID if the endpoint has no container.
    """

    id: str = ""
    containers: dict[str, Member] | None = None

    @property
    def has_dockers_ipam(self) -> bool:
        """True if the user has named no IPAM driver."""
        return self.ipam.driver == "default"

    def subnets(self) -> dict[Network, Subnet]:
        """Return the settings of each subnet."""
        found = {}
        for each in self.ipam.config or ():
            with contextlib.suppress(ValueError):
                found[ip_network(each.subnet, strict=False)] = each
        return found


class _Networks(msgspec.Struct, rename="pascal"):
    networks: dict[str, msgspec.Raw] | None = None


class Listed(msgspec.Struct, rename="pascal"):
    """A container in a listing. It is much quicker to decode than a :class:`Description`."""

    id: str
    names: list[str] | None = None
    state: str = ""
    network_settings: _Networks | None = None


class DefaultPool(msgspec.Struct, frozen=True, rename="pascal"):
    """A block from which Docker's own IPAM takes subnets with the prefix length ``size``."""

    base: str
    size: int

    def has(self, subnet: Network) -> bool:
        """Return whether Docker can choose this subnet."""
        try:
            base = ip_network(self.base, strict=False)
        except ValueError:
            return False
        return subnet[0] in base and subnet.prefixlen == max(self.size, base.prefixlen)


class Info(msgspec.Struct, rename="pascal"):
    """What a daemon says about itself."""

    id: str = msgspec.field(default="", name="ID")
    server_version: str = ""
    default_address_pools: list[DefaultPool] | None = None

    @property
    def major(self) -> int:
        """The major version; 0 if it is unknown."""
        text = self.server_version.partition(".")[0]
        return int(text) if text.isdecimal() else 0


class Engine:
    """A client of the Docker daemon at ``socket``. It raises the same errors as :class:`Docker`."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self._docker = Docker(socket, timeout_s=_TIMEOUT_S)
        self._waiting = anyio.CapacityLimiter(WAITING_MAX)
        self._probing = anyio.CapacityLimiter(WAITING_MAX // 2)

    async def needs_ipv4(self) -> bool:
        """Return whether this version of Docker requires IPv4 on every network."""
        version = str((await self._get("/version", dict[str, Any]) or {}).get("ApiVersion"))
        return [int(part) for part in version.split(".") if part.isdecimal()] < _OPTIONAL_IPV4

    async def info(self) -> Info:
        """Return this daemon's settings."""
        return await self._get("/info", Info) or Info()

    async def subnets(self) -> list[Network]:
        """Return the subnets of all networks that use Docker's own IPAM, whatever their driver."""
        listed = await self._get("/networks", list[NetworkInfo]) or ()
        return [
            subnet for network in listed if network.has_dockers_ipam for subnet in network.subnets()
        ]

    async def networks(self) -> list[NetworkInfo]:
        """Return the networks of the driver, with their endpoints."""
        if (listed := await self._get("/networks", list[NetworkInfo])) is None:
            raise EngineError("Docker does not list its networks")
        found = [await self.network(each.id) for each in listed if each.driver in DRIVERS]
        return [each for each in found if each is not None]

    async def network(self, name: str) -> NetworkInfo | None:
        """Return the network with this name or id."""
        return await self._get(f"/networks/{quote(name)}", NetworkInfo)

    async def create_network(self, spec: NetworkSpec) -> None:
        """Create a network."""
        await self._in_thread(partial(self._create, spec), waits=True)

    async def replace_network(self, ident: str, spec: NetworkSpec) -> None:
        """Remove a network and create another. A cancellation cannot separate the two steps."""

        def both() -> None:
            self._docker.send("DELETE", f"/networks/{quote(ident)}")
            self._create(spec)

        await self._in_thread(both, waits=True)

    async def remove_network(self, ident: str) -> None:
        """Remove a network; Docker refuses while it has endpoints."""
        await self._send("DELETE", f"/networks/{quote(ident)}")

    async def disconnect(self, network: str, container: str) -> None:
        """Disconnect a container from a network, whether or not it runs."""
        body = {"Container": container, "Force": True}
        await self._send("POST", f"/networks/{quote(network)}/disconnect", body)

    async def container(self, ident: str) -> Description | None:
        """Return the description of a container, once its start is over."""
        found = await self._get(f"/containers/{quote(ident)}/json", dict[str, Any], waits=True)
        return None if found is None else read_description(found)

    async def priority_if_first(self, network: str, endpoint: str) -> int | None:
        """Return an endpoint's ``gw_priority`` if it ranks first in its container; else None.

        Docker ranks a container's endpoints by priority, and then by network name. The method uses
        listings, because an inspection of the container would wait until its start is over.
        """
        if (info := await self.network(network)) is None:
            return None
        ids = [
            key for key, member in (info.containers or {}).items() if member.endpoint == endpoint
        ]
        for listed in await self._containers(id=ids) if ids else ():
            ranks = sorted((-each.priority, name) for name, each in listed.networks.items())
            if ranks and ranks[0][1] == info.name:
                return -ranks[0][0]
        return None

    async def may_connect(self, network: str) -> dict[str, Listed]:
        """Return, by name, all containers that Docker may be connecting to a network.

        These containers have no endpoint there. They either run, or have the network in their
        settings, where the user may have given it by its name or by the beginning of its ID.
        """
        if (info := await self.network(network)) is None:
            return {}
        found = {}
        for each in await self._get("/containers/json?all=1", list[Listed]) or ():
            keys = (each.network_settings or _Networks()).networks or ()
            has_network = any(key == info.name or info.id.startswith(key) for key in keys)
            if has_network or each.state in ("running", "paused", "restarting"):
                # A legacy link adds names of the form /PARENT/ALIAS.
                name = min(each.names or [each.id], key=lambda one: one.count("/"))
                found[name.lstrip("/")] = each
        connected = {each.name for each in (info.containers or {}).values()}
        return {name: each for name, each in found.items() if name not in connected}

    async def is_unlocked(self, ident: str) -> bool:
        """Return whether a container can be inspected soon, for which Docker needs its lock."""
        # The short time limit ends the thread, which a cancellation would only abandon.
        docker = Docker(self.socket, timeout_s=PROBE_S)
        inspect = partial(docker.get, f"/containers/{quote(ident)}/json", msgspec.Raw)
        try:
            await run_in_thread(inspect, abandon_on_cancel=True, limiter=self._probing)
        except WeftError:
            return False
        return True

    async def stopped(self) -> list[str]:
        """Return the ids of the containers that have exited."""
        return [each.id for each in await self._containers(status=["exited"])]

    async def names_on(self, network: str) -> list[str]:
        """Return the names of the containers of a network, whether or not they run."""
        found = await self._containers(network=[network])
        return sorted(name.lstrip("/") for each in found for name in each.names)

    async def start(self, ident: str) -> None:
        """Start a container."""
        await self._send("POST", f"/containers/{quote(ident)}/start")

    async def _containers(self, **filters: list[str]) -> list[Description]:
        path = f"/containers/json?all=1&filters={quote(json.dumps(filters))}"
        return [read_description(each) for each in await self._get(path, list[Any]) or ()]

    async def _get[T](self, path: str, kind: type[T], *, waits: bool = False) -> T | None:
        return await self._in_thread(partial(self._docker.get, path, kind), waits=waits)

    async def _send(self, method: str, path: str, body: object = None) -> None:
        await self._in_thread(partial(self._docker.send, method, path, body), waits=True)

    async def _in_thread[T](self, call: Callable[[], T], *, waits: bool) -> T:
        """Run a blocking call in a thread.

        Set ``waits`` if the call may wait for a container's start. The number of such calls is
        limited, so that threads remain for other requests.
        """
        limiter = self._waiting if waits else None
        return await run_in_thread(call, abandon_on_cancel=True, limiter=limiter)

    def _create(self, spec: NetworkSpec) -> None:
        # before API 1.44, Docker makes a second network of the same name unless asked to check
        body = msgspec.to_builtins(spec) | {"CheckDuplicate": True}
        self._docker.send("POST", "/networks/create", body)


@contextlib.contextmanager
def api_deadline() -> Iterator[None]:
    """Limit the time of API requests that the driver makes while it handles a call from Docker.

    At boot, Docker's API responds only after that call has returned, which would be a deadlock.
    """
    with anyio.move_on_after(_DEADLINE_S):
        yield
        return
    raise EngineError("Docker's API does not respond about its networks; try again once it does")
