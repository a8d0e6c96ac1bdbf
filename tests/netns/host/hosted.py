"""Harness with one host, its containers and an outside network. The host service runs in a thread.

::

    c1 c2 ... ══ bridge weave ─ host ─ eth0 192.0.2.1 ══ 192.0.2.2 eth0 ─ outside

There is no router, because only the host's settings are tested.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Final, Self

import anyio
from anyio.abc import TaskGroup
from anyio.from_thread import BlockingPortal

from tests.containers.fake_addresses import FakeAddresses
from weftnet.base.address_plan import parse_plan
from weftnet.base.ip import Family, Interface
from weftnet.host.address_spec import Access, parse_specs
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.service import IpamService
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.syscalls import CLONE_NEWNET, setns

PATIENCE_S: Final = 20.0
#: For what must not arrive.
SILENCE_S: Final = 0.4
HOST: Final = "192.0.2.1"
OUTSIDE: Final = "192.0.2.2"


class HostWithoutRouter:
    """The host, its containers and the outside network, as a context manager."""

    def __init__(self) -> None:
        self._held = ExitStack()
        self.spaces = Namespaces()
        self._held.callback(self.spaces.close)
        try:
            self.host = self.spaces.create("host")
            self.outside = self.spaces.create("outside")
            self.spaces.ip(
                self.host,
                [
                    f"link add eth0 type veth peer name eth0 netns {self.outside.net_path}",
                    f"addr add {HOST}/24 dev eth0",
                    "link set eth0 up",
                    "link set lo up",
                    "link add weave type bridge mcast_snooping 0",
                    "link set weave up",
                ],
            )
            self.spaces.ip(
                self.outside,
                [f"addr add {OUTSIDE}/24 dev eth0", "link set eth0 up", "link set lo up"],
            )
            self.spaces.sysctl(self.host, {"net/ipv4/ip_forward": 1})
        except BaseException:
            self._held.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._held.close()

    def container(self, number: int, *addresses: str, gateway: str = "") -> Namespace:
        """Connect another container to the bridge, by the port ``vethwepl<number>``."""
        made = self.spaces.create(f"c{number}")
        port = f"vethwepl{number}"
        self.spaces.ip(
            self.host,
            [
                f"link add {port} type veth peer name eth0 netns {made.net_path}",
                f"link set {port} master weave up",
            ],
        )
        lines = [f"addr add {each} dev eth0" for each in addresses]
        lines += ["link set eth0 up", "link set lo up"]
        lines += [f"route add default via {gateway}"] if gateway else []
        self.spaces.ip(made, lines)
        return made

    def sh(self, command: str, where: Namespace | None = None) -> str:
        """Run a shell command, by default on the host; return its output."""
        return self.spaces.tool(where or self.host, ["/bin/sh", "-ec", command])

    def serve(
        self, addresses: IpamService | None = None, settings: HostSettings | None = None
    ) -> HostServiceThread:
        """Start the host service, which ends with this object."""
        served = HostServiceThread(HostService(settings or HostSettings(), addresses), self.host)
        self._held.callback(served.stop)
        return served

    # Traffic -------------------------------------------------------------------------------------

    def listen(self, where: Namespace, address: str, port: int) -> socket.socket:
        """Open a TCP server, for which the kernel accepts connections."""

        def make() -> socket.socket:
            made = socket.create_server((address, port), family=Family.of(address).af)
            made.settimeout(PATIENCE_S)
            return made

        made = self.spaces.call(where, make)
        self._held.callback(made.close)
        return made

    def connect(
        self, where: Namespace, address: str, port: int, patience_s: float = PATIENCE_S
    ) -> bool:
        """Return True if a TCP connection can be made."""
        try:
            self.spaces.call(
                where, lambda: socket.create_connection((address, port), patience_s).close()
            )
        except OSError:
            return False
        return True

    def source_seen(
        self,
        server: socket.socket,
        client: Namespace,
        address: str,
        port: int,
        patience_s: float = PATIENCE_S,
    ) -> str | None:
        """Return the source address of a connection as its server sees it, or None if it fails."""
        if not self.connect(client, address, port, patience_s):
            return None
        accepted, source = server.accept()
        accepted.close()
        return str(source[0])

    def multicast(self, where: Namespace, address: str, *, listen: bool) -> socket.socket:
        """Open a socket for the group 224.1.2.3, port 5000, on the interface with ``address``."""

        def make() -> socket.socket:
            made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            own = socket.inet_aton(address)
            made.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, own)
            if listen:
                made.bind(("224.1.2.3", 5000))
                group = struct.pack("4s4s", socket.inet_aton("224.1.2.3"), own)
                made.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
            made.settimeout(PATIENCE_S)
            return made

        made = self.spaces.call(where, make)
        self._held.callback(made.close)
        return made


class HostServiceThread:
    """A host service with its own event loop, in a thread in the host's namespace."""

    def __init__(self, service: HostService, where: Namespace) -> None:
        self.service = service
        self._ready = threading.Event()
        self._portal: BlockingPortal
        self._tasks: TaskGroup
        enter = (where.net_fd, CLONE_NEWNET)
        self._pool = ThreadPoolExecutor(1, initializer=setns, initargs=enter)
        self._done = self._pool.submit(anyio.run, self._run)
        if not self._ready.wait(PATIENCE_S):
            self._done.result(timeout=1)
            raise AssertionError("the host service does not start")

    async def _run(self) -> None:
        async with BlockingPortal() as portal, anyio.create_task_group() as tasks:
            await tasks.start(self.service.run)
            self._portal, self._tasks = portal, tasks
            self._ready.set()
            await portal.sleep_until_stopped()
            tasks.cancel_scope.cancel()

    def call[T](self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        """Run a coroutine function of the service, and return its result."""
        result: T = self._portal.call(function, *arguments)
        return result

    def start(self, function: Callable[..., Coroutine[Any, Any, object]]) -> None:
        """Run another service until this one ends; return once it has started."""
        self._portal.call(self._tasks.start, function)

    def call_sync(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a plain method of the service on its event loop."""
        self._portal.call(function, *arguments)

    def stop(self) -> None:
        """Stop the service; its rules and addresses stay. Further calls do nothing."""
        if not self._done.done():
            self._portal.call(self._portal.stop)
        self._done.result(timeout=PATIENCE_S)
        self._pool.shutdown()


def serve(
    world: HostWithoutRouter, prefix: str = "fd00:32::/56", **settings: Any
) -> HostServiceThread:
    addresses = FakeAddresses()
    addresses.plan = parse_plan(prefix)
    return world.serve(addresses, HostSettings(plan=addresses.plan, **settings))


def expose(
    served: HostServiceThread, *specs: str, access: Access = Access.MASQUERADED
) -> list[str]:
    async def run() -> list[Interface]:
        return await served.service.addresses.expose(parse_specs(list(specs)), access)

    return [str(each) for each in served.call(run)]


def hide(served: HostServiceThread, *specs: str) -> list[str]:
    async def run() -> list[Interface]:
        return await served.service.addresses.hide(parse_specs(list(specs)))

    return [str(each) for each in served.call(run)]
