"""The hosts and routers that all scenarios share, with time-outs that suit a slow kernel."""

from __future__ import annotations

import platform
import re
from types import TracebackType
from typing import Final, Self

import anyio

from weftnet.base.errors import WeftError
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

_PASSWORD: Final = "correct horse battery"
_START_TIMEOUT_S: Final = 900.0
#: A busy router is asked so often for its report.
_REPORTS_MAX: Final = 30


class Hosts:
    """Three hosts with a container each, in a mesh with a password.

    The first two trust each other's network, so their datagrams are unencrypted; those to and from
    the third are encrypted. The first and third capture by a TAP, the second by a packet socket.
    The third may run eight workers.
    """

    def __init__(self) -> None:
        self.lab = Lab(3)

    async def __aenter__(self) -> Self:
        await self.lab.__aenter__()
        try:
            async with anyio.create_task_group() as group:
                for host in self.lab.hosts:
                    group.start_soon(self._start, host)
            await self.lab.wait_connected(_START_TIMEOUT_S)
        except BaseException:
            await self.lab.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.lab.__aexit__(kind, error, trace)

    async def _start(self, host: Host) -> None:
        one, other, _ = (each.address for each in self.lab.hosts)
        await host.start_weft(
            "--no-fastdp",  # the scenarios are about what the router does
            *("--capture", "packet" if host.index == 2 else "tap"),
            *(("--workers", "8") if host.index == 3 else ()),
            *("--trusted-subnets", f"{one}/32,{other}/32"),
            peers=self.lab.targets(host),
            password=_PASSWORD,
            ready_timeout_s=_START_TIMEOUT_S,
        )

    @property
    def containers(self) -> tuple[Container, Container, Container]:
        """That of each host."""
        one, other, third = self.lab.containers
        return one, other, third

    async def describe(self) -> str:
        """Status and last warnings of each host, for a failure's message."""
        parts = []
        for host in self.lab.hosts:
            try:
                parts.append(await status(host) + await status(host, "/connections"))
            except WeftError as err:
                parts.append(str(err))
            parts += host.alarms(last=5)
        return "\n".join(parts)


async def status(host: Host, page: str = "") -> str:
    """Return a status page by curl, since this kernel is slow to start Python."""
    url = f"http://weft/status{page}"
    argv = ("curl", "--silent", "--fail", "--unix-socket", host.http_socket, url)
    return (await host.run(*argv, timeout_s=60.0)).stdout


async def offloads(host: Host) -> str:
    """Return the line ``Offloads`` of the status, which is missing while the router is busy."""
    text = ""
    for _ in range(_REPORTS_MAX):
        text = await status(host)
        found = re.search(r"(?m)^ *Offloads: (.*)$", text)
        if found is not None:
            return found[1]
        await anyio.sleep(1.0)
    raise AssertionError(text)


def kernel_before(major: int, minor: int) -> bool:
    """Whether the kernel that this runs on is older."""
    found = re.match(r"(\d+)\.(\d+)", platform.release())
    assert found is not None
    return (int(found[1]), int(found[2])) < (major, minor)
