"""The services that a host provides to containers, and probes that detect which have stopped."""

from __future__ import annotations

import socket
from collections.abc import Collection
from contextlib import suppress
from enum import StrEnum
from itertools import count

import anyio

from tests.faults.scene import OUTSIDE, Scene
from tests.waiting import until
from weftnet.base.readiness import wait_readable
from weftnet.lab.guest import Guest
from weftnet.lab.node import Node
from weftnet.lab.process import CommandError

_DELIVERY_S = 1.0
_ATTACH_S = 5.0
#: The IPv4 and UDP headers.
_HEADERS_LEN = 28


class Service(StrEnum):
    """A service of the faulty host, in the words of docs/troubleshoot/failures.md."""

    REMOTE = "remote traffic"
    LOCAL = "local traffic"
    HOST = "host access"
    OUTBOUND = "outbound access"
    NAMES = "names"
    NEW = "new containers"


async def _exchange(sender: Node, receiver: Node, address: str, size: int = 1) -> str:
    """Send a datagram there and back; return the source that the receiver saw, "" for a loss."""
    with (
        sender.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client,
        receiver.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server,
        anyio.move_on_after(_DELIVERY_S),
        suppress(OSError),
    ):
        server.bind(("", 0))
        client.sendto(bytes(size), (address, server.getsockname()[1]))
        await wait_readable(server.fileno())
        payload, source = server.recvfrom(size)
        server.sendto(payload, source)
        await wait_readable(client.fileno())
        return source[0]
    return ""


class Probes:
    """The probes of a scene. ``neighbour`` is a second container on the faulty host."""

    def __init__(self, scene: Scene, neighbour: Guest) -> None:
        self._scene, self._neighbour = scene, neighbour
        self._numbers = count()

    async def _find_stopped(self) -> set[Service]:
        stopped: set[Service] = set()

        async def probe(service: Service) -> None:
            if not await self._works(service):
                stopped.add(service)

        async with anyio.create_task_group() as tasks:
            for service in Service:
                tasks.start_soon(probe, service)
        return stopped

    async def until_stopped(self, *expected: Service, unsure: Collection[Service] = ()) -> None:
        """Wait until exactly these services have stopped, apart from the ``unsure`` ones."""
        stopped: set[Service] = set()

        async def is_as_expected() -> bool:
            nonlocal stopped
            return (stopped := await self._find_stopped()) - set(unsure) == set(expected)

        try:
            await until(is_as_expected, f"what has stopped is: {', '.join(expected) or 'nothing'}")
        except AssertionError as err:
            raise AssertionError(f"{err}; found: {', '.join(sorted(stopped))}") from None

    async def _works(self, service: Service) -> bool:
        faulty, healthy = self._scene.faulty, self._scene.healthy
        own, far = faulty.container, healthy.container
        full_size = own.mtu(own.interface) - _HEADERS_LEN
        match service:
            case Service.REMOTE:
                return bool(await _exchange(own, far, far.address, full_size))
            case Service.LOCAL:
                return bool(await _exchange(self._neighbour, own, own.address, full_size))
            case Service.HOST:
                return bool(await _exchange(faulty.host, own, own.address))
            case Service.OUTBOUND:
                return await _exchange(own, self._scene.lab.switch, OUTSIDE) == faulty.host.address
            case Service.NAMES:
                return await faulty.resolve(self._neighbour.name) == [self._neighbour.address]
            case Service.NEW:
                return await self._attaches()

    async def _attaches(self) -> bool:
        guest = self._scene.lab.new_guest(self._scene.faulty.host, f"probe{next(self._numbers)}")
        try:
            with anyio.move_on_after(_ATTACH_S), suppress(CommandError):
                return bool(await guest.attach() and await guest.detach())
            return False
        finally:
            guest.end()
