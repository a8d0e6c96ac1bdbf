"""The lab into which faults are injected: two hosts, joined by a token, with one container each.

Each host has its own mounts, so its node can use the default paths. The command of a remedy
therefore runs unchanged.
"""

from __future__ import annotations

import shlex
import signal
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import anyio
import dns.message
import pytest

from tests.faults.traffic import Traffic
from tests.waiting import until
from weftnet.base.readiness import wait_readable
from weftnet.cli.launch.stored import GUEST_FILE
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import SWITCH, Lab
from weftnet.lab.process import CommandError, Completed

#: A function that stages a fault, yields while it lasts, and then lifts it.
Staged = AsyncIterator[None]
#: The first host's options, which the other one takes from it.
RANGE, PORT = "10.50.0.0/16", 7783
#: The address of the lab's switch, which stands for a machine outside the network.
OUTSIDE = "10.99.0.254"
#: A router that is killed takes the frames in its queues with it.
_IN_FLIGHT_S = 1.0


class FaultableLabHost:
    """A host with a state directory on a small disk of its own, and a log that is a pipe.

    Its node is launched below the command ``wrapper``, with ``options`` stored in its file.
    """

    def __init__(self, lab: Lab, host: Host, patch: pytest.MonkeyPatch) -> None:
        self.host = host
        self.options: list[str] = []
        self.wrapper: list[str] = []
        #: Runs between the stop and the launch of a restart.
        self.while_stopped: Callable[[], Awaitable[object]] = anyio.lowlevel.checkpoint
        self.directory = str(Path(host.http_socket).parent)
        self.disk, self.log = "/var/lib/weave", f"{self.directory}/log"
        self.container = lab.new_guest(host, f"c{host.index}")
        #: The host's own address on the overlay, which is also that of its name server.
        self.gateway = ""
        self._lab = lab
        self._stored = ""
        logging = ("sh", "-c", 'exec "$@" 2>"$0"', self.log)
        launch = (*weft_argv(), "launch")
        patch.setattr(host, "launch_argv", lambda **_: [*logging, *self.wrapper, *launch])

    async def prepare(self) -> None:
        await self.sh(f"mkdir -p /run/weave && mount --bind {self.directory} /run/weave")
        await self.sh("mount -t tmpfs lib /var/lib && mount -t tmpfs -o size=1m log /var/log")
        await self.sh(f"mkdir {self.disk} && mount -t tmpfs -o size=8m disk {self.disk}")
        await self.sh(f"mkfifo {self.log}")
        self.host.sysctl({"net/ipv4/ip_forward": 1})
        self.log_reader = self.host.spawn("sh", "-c", f"exec cat <>{self.log}")

    async def sh(self, script: str, *, check: bool = True) -> Completed:
        """Run a shell's command line on the host, in which ``weft`` is the tested one."""
        script = f'weft() {{ {shlex.join(weft_argv())} "$@"; }}; {script}'
        environment = weft_environment()
        return await self.host.run("sh", "-c", script, check=check, env=environment, timeout_s=120)

    async def launch(self, *once: str) -> None:
        names = (f"--nickname={self.host.name}", f"--name={self.host.peer_name}")
        line = f'WEFT_ARGS="{shlex.join([*names, *self.options])}"'
        if line != self._stored:  # the disk may be full
            await self.sh(f"echo {shlex.quote(line)} >{GUEST_FILE}")
            self._stored = line
        await self.host.start_weft(*once, locked=True, ready_timeout_s=120)

    async def read_log(self) -> str:
        """Return what the nodes have logged, in the foreground and detached."""
        detached = await self.sh("cat /var/log/weft.log", check=False)
        return (self.log_reader.stdout() + detached.stdout).replace("\0", "")

    async def until_ready(self) -> None:
        """Wait until control responds, and has a router."""

        async def is_ready() -> bool:
            with suppress(CommandError):
                return bool((await self.host.report())["Ready"])
            return False

        await until(is_ready, f"{self.host.name} is ready")

    async def warnings(self) -> dict[str, str]:
        """Return the texts of the node's warnings and errors, by their codes."""
        found = (await self.host.report())["WarningDetails"] or ()
        return {each["Code"]: each["Text"] for each in found if each["Severity"] != "info"}

    async def new_container(self, name: str) -> Guest:
        guest = self._lab.new_guest(self.host, name)
        await guest.attach()
        return guest

    async def resolve(self, name: str) -> list[str]:
        """Ask this host's name server for a container, from the host's own container."""
        query = dns.message.make_query(f"{name}.weave.local", "A")
        with self.container.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
            client.sendto(query.to_wire(), (self.gateway, 53))
            with anyio.move_on_after(1):
                await wait_readable(client.fileno())
                answer = dns.message.from_wire(client.recv(512)).answer
                return [record.address for records in answer for record in records]
        return []


class Scene:
    """The host with the fault, the healthy one, and the traffic between their containers."""

    def __init__(
        self,
        lab: Lab,
        faulty: FaultableLabHost,
        healthy: FaultableLabHost,
        traffic: Traffic,
        scratch: Path,
    ) -> None:
        self.lab = lab
        self.faulty, self.healthy, self.traffic, self.scratch = faulty, healthy, traffic, scratch
        #: The periods in which a router did not run, or had no path to the other.
        self.outages: list[tuple[float, float]] = []
        #: The time for a ready node to connect to its peer, on a busy machine.
        self.reconnect_s = 10.0
        self._is_in_outage = False

    @asynccontextmanager
    async def outage(self) -> AsyncIterator[None]:
        """Excuse the losses of a block that ends with a ready node, until traffic flows again.

        Within another such block, traffic need not flow afterwards.
        """
        if self._is_in_outage:
            yield
            return
        begun, self._is_in_outage = time.monotonic(), True
        yield
        self._is_in_outage = False
        ready = time.monotonic()
        flowing = await self.traffic.until_flowing()
        self.outages.append((begun, min(flowing, ready + self.reconnect_s)))

    async def restart(self, site: FaultableLabHost | None = None, *, kill: bool = False) -> None:
        """Stop or kill a node, by default the faulty host's, and launch it again."""
        site = site or self.faulty
        async with self.outage():
            if kill:
                await site.host.kill_weft()
            else:
                assert await site.host.stop_weft() == 0
            await site.while_stopped()
            await site.launch()

    async def detach(self) -> None:
        """Replace the faulty host's node by one in the background."""
        async with self.outage():
            assert await self.faulty.host.stop_weft() == 0
            await self.faulty.sh("weft launch --detach")

    def unexcused_losses(self, since: float, before: float) -> list[str]:
        """Describe the datagrams of a period that were lost outside of outages."""
        offset_s = time.time() - time.monotonic()  # the nodes' logs have the time of day
        return [
            f"from {sender} at {datetime.fromtimestamp(at + offset_s, UTC):%T.%f}"
            for sender, at in self.traffic.lost(since, before)
            if not any(begun - _IN_FLIGHT_S <= at <= ended for begun, ended in self.outages)
        ]


@asynccontextmanager
async def running_scene(
    patch: pytest.MonkeyPatch, scratch: Path, *, on_first_host: bool
) -> AsyncIterator[Scene]:
    """Build the network, and keep its traffic running."""
    async with Lab(2, containers=0) as lab:
        lab.switch.ip(f"addr add {OUTSIDE}/24 dev {SWITCH}")
        first, second = sites = [FaultableLabHost(lab, host, patch) for host in lab.hosts]
        for site in sites:
            await site.prepare()
        first.options = [f"--ipalloc-range={RANGE}", f"--port={PORT}"]
        try:
            await first.launch()
            await second.launch("--join", await first.host.invite())
            for site in sites:
                await site.container.attach()
                (site.gateway,) = await site.host.expose()
                site.container.ip(f"route add default via {site.gateway}")
            await lab.converged()
            with ExitStack() as held:
                traffic = Traffic(first.container, second.container, held)
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(traffic.run)
                    yield Scene(lab, *(sites if on_first_host else sites[::-1]), traffic, scratch)
                    tasks.cancel_scope.cancel()
        except Exception as err:
            for site in sites:
                site.log_reader.kill(signal.SIGCONT)
                lines = (await site.read_log()).splitlines()[-60:]
                err.add_note("\n  ".join([f"the log of {site.host.name} ends:", *lines]))
            raise
