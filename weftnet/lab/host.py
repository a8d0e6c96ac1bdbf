"""A lab host, which has an uplink to the lab's switch, runs a Weftnet node, and has containers."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

import anyio
import httpcore2
import msgspec

from weftnet.base.importing import code_directory
from weftnet.base.ip import Family
from weftnet.base.standby import is_held_back
from weftnet.lab import plan
from weftnet.lab.container import Container
from weftnet.lab.machine import Machine
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.node import Node
from weftnet.lab.process import CommandError, Process

Role = Literal["launch", "control", "router", "kube-node", "kube-spare"]

READY_TIMEOUT_S = 45.0
BRIDGE = "weave"
_REPORT_TIMEOUT_S = 20.0
#: The same as TimeoutStopSec of weft.service. The supervisor gives each child some seconds to stop.
_STOP_S = 20.0
_HANDOVER_S = 60.0
#: Delay before a report is fetched, because counters and states lag behind the traffic.
_REPORT_LAG_S = 0.1


def weft_argv() -> list[str]:
    """Return the command that starts ``weft``: the script next to this Python, or the module."""
    command = Path(sys.executable).with_name("weft")
    return [str(command)] if command.exists() else [sys.executable, "-P", "-m", "weftnet.cli"]


def weft_environment(code: Path | None = None) -> dict[str, str]:
    """Return this process's environment, with ``code`` (by default our own code) in PYTHONPATH."""
    root = code_directory() if code is None else str(code)
    inherited = os.environ.get("PYTHONPATH")
    return {**os.environ, "PYTHONPATH": f"{root}:{inherited}" if inherited else root}


def find_pids(netns: str, role: Role) -> list[int]:
    """Return the PIDs of weft processes in ``role`` in the network namespace at path ``netns``.

    The router of a starting node is left out until the node's control process is ready.
    """
    here = Path(netns).stat().st_ino
    # The role appears in a command line as in `weft control` or in `python -m weftnet.router`.
    modules = {role.encode(), f"weftnet.{role}".encode()}
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with suppress(OSError):
            words = (entry / "cmdline").read_bytes().split(b"\0")
            is_here = modules & set(words[1:5]) and (entry / "ns/net").stat().st_ino == here
            if is_here and not is_held_back(entry):
                found.append(int(entry.name))
    return sorted(found)


class Host(Machine):
    """A machine that runs ``weft`` and has containers."""

    def __init__(
        self,
        namespaces: Namespaces,
        namespace: Namespace,
        index: int,
        switch: Node,
        families: Iterable[Family] = (Family.IPV4,),
    ) -> None:
        super().__init__(namespaces, namespace, index, switch, families)
        self.peer_name = plan.peer_name(index)
        self.containers: list[Container] = []
        self.weft: Process | None = None
        #: The source tree of another release, if ``weft`` is to run from that tree on this host.
        self.code: Path | None = None
        self._inside = Path("/run", self.name)
        self.run_path = namespaces.run_path / self.name
        self.run_path.mkdir()

    @property
    def control_socket(self) -> str:
        """Path of the router-control socket, valid inside the lab."""
        return str(self._inside / "router.sock")

    @property
    def http_socket(self) -> str:
        """Path of the API socket, valid inside the lab."""
        return str(self._inside / "weave.sock")

    @property
    def control_group(self) -> str:
        """Name of the cgroup for this host's containers, which ends with the lab."""
        return f"{self.namespaces.control_group}/{self.name}"

    def write_peers(self, text: str) -> str:
        """Replace this host's peers file atomically; return its path, valid inside the lab."""
        fresh = self.run_path / "peers.toml.new"
        fresh.write_text(text)
        fresh.rename(self.run_path / "peers.toml")
        return str(self._inside / "peers.toml")

    @property
    def state_prefix(self) -> str:
        """Value of --db-prefix on this host, valid inside the lab."""
        return str(self._inside / "weft-")

    def write_password(self, password: str) -> str:
        """Write the password to a private file; return its path, valid inside the lab."""
        path = self.run_path / "password"
        path.touch(mode=0o600)
        path.write_text(f"{password}\n")
        return str(self._inside / "password")

    def launch_argv(
        self,
        *,
        mtu: int | Literal["auto"] = "auto",
        peers: Sequence[str] = (),
        password: str | None = None,
    ) -> list[str]:
        """Return the ``weft launch`` command line for this host, which is to dial ``peers``."""
        argv = [*weft_argv(), "launch", "--nickname", self.name, "--weave-bridge", BRIDGE]
        argv += ["--control-socket", self.control_socket, "--http-addr", self.http_socket]
        argv += ["--host", self.address] if len(self.underlay) == 1 else []
        argv += ["--mtu", str(mtu), "--db-prefix", self.state_prefix]
        argv += ["--name", self.peer_name]
        if password is not None:
            argv += ["--password-file", self.write_password(password)]
        return [*argv, *peers]

    async def start_weft(
        self,
        *options: str,
        mtu: int | Literal["auto"] = "auto",
        attach: bool = True,
        peers: Sequence[str] = (),
        password: str | None = None,
        cipher: str | None = None,
        locked: bool = False,
        ready_timeout_s: float = READY_TIMEOUT_S,
    ) -> None:
        """Start ``weft launch`` with more ``options``, wait until it is ready, attach containers.

        The node dials ``peers``. With ``cipher``, the node offers only that cipher.
        A node that has never had a password or token runs unencrypted, unless ``locked``.

        Raises:
            CommandError: the node ended, or is not ready in time; the message has its output.
        """
        notify = self.run_path / "notify.sock"
        notify.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
            ready.bind(str(notify))
            ready.setblocking(False)
            environment = weft_environment(self.code)
            environment["NOTIFY_SOCKET"] = str(self._inside / "notify.sock")
            if cipher is not None:
                environment["WEFT_CIPHERS"] = cipher
            argv = [*self.launch_argv(mtu=mtu, peers=peers, password=password), *options]
            has_secret = any(word.startswith(("--password", "--join")) for word in argv)
            has_secret |= any(map(environment.get, ("WEAVE_PASSWORD", "CREDENTIALS_DIRECTORY")))
            records = (self.run_path / f"weft-{each}" for each in ("encrypted", "locked"))
            if not (locked or has_secret or any(map(os.path.exists, records))):
                environment["WEFT_NO_PASSWORD"] = "1"
            self.weft = self.spawn(*argv, env=environment)
            await self._until_ready(ready, self.weft, ready_timeout_s)
        if attach:
            self.attach()

    async def _until_ready(self, ready: socket.socket, weft: Process, timeout_s: float) -> None:
        limit = time.monotonic() + timeout_s
        while True:
            with suppress(BlockingIOError):
                if b"READY=1" in ready.recv(4096):
                    return
            if weft.returncode is not None or time.monotonic() > limit:
                raise CommandError(f"weft is not ready: {weft.describe()}")
            await anyio.sleep(0.01)

    async def stand_by(self, *options: str, peers: Sequence[str]) -> Process:
        """Start a standby node with the running node's password; return it once it can take over.

        Raises:
            CommandError: the node ended, or is not ready in time; the message has its output.
        """
        ready = self.run_path / "ready"
        ready.unlink(missing_ok=True)
        argv = [*self.launch_argv(peers=peers), "--standby", f"--ready-file={self._inside}/ready"]
        if (self.run_path / "password").exists():
            argv.append(f"--password-file={self._inside}/password")
        standby = self.spawn(*argv, *options, env=weft_environment(self.code))
        limit = time.monotonic() + _HANDOVER_S
        while not ready.exists():
            if standby.returncode is not None or time.monotonic() > limit:
                raise CommandError(f"the standby is not ready: {standby.describe()}")
            await anyio.sleep(0.02)
        return standby

    async def hand_over(self, standby: Process) -> None:
        """Stop the node, and wait until ``standby`` has replaced it.

        Raises:
            CommandError: the old node exits with an error.
        """
        old, self.weft = self.weft, standby
        if old is not None:
            if await old.stop(timeout_s=_HANDOVER_S) != 0:
                raise CommandError(f"no handover: {old.describe()}")
            old.close()

    def attach(self, bridge: str = BRIDGE) -> None:
        """Make every container a port of ``bridge``, with the bridge's MTU."""
        mtu = self.mtu(bridge)
        for container in self.containers:
            self.ip(f"link set {container.port} master {bridge} up")
            container.set_mtu(mtu)

    async def addresses(self) -> dict[str, Any]:
        """Return the output of ``weft status ipam`` as a dictionary.

        Raises:
            CommandError: the node does not respond, or does not allocate addresses.
        """
        text = await self.weft_command("status", "ipam", "--json", "--http-addr", self.http_socket)
        return msgspec.json.decode(text, type=dict[str, Any])

    async def kill_weft(self) -> None:
        """Kill all processes of the node at once by SIGKILL, like a power cut."""
        for role in ("launch", "control", "router"):
            for pid in self.pids(role):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if self.weft is not None:
            await self.weft.wait(10.0)
            self.weft.close()
            self.weft = None

    def alarms(self, last: int = 2) -> list[str]:
        """Return the last errors and warnings in the node's log."""
        log = self.weft.stderr().splitlines() if self.weft else []
        return [line for line in log if " ERROR " in line or " WARNING " in line][-last:]

    async def stop_weft(self) -> int:
        """Stop ``weft launch`` by SIGTERM and return its exit status, 0 if it was not running."""
        if self.weft is None:
            return 0
        code = await self.weft.stop(timeout_s=_STOP_S)
        self.weft.close()
        self.weft = None
        return code

    def pids(self, role: Role) -> list[int]:
        """Return the PIDs, as seen outside the lab, of this host's weft processes in ``role``."""
        return find_pids(self.namespace.net_path, role)

    def kill_router(self, signal_number: int = signal.SIGKILL) -> int:
        """Signal the router process and return its id.

        Raises:
            CommandError: no such process runs.
        """
        return self._kill("router", signal_number)

    def kill_control(self, signal_number: int = signal.SIGKILL) -> int:
        """Signal the control process and return its id.

        Raises:
            CommandError: no such process runs.
        """
        return self._kill("control", signal_number)

    def _kill(self, role: Role, signal_number: int) -> int:
        pids = self.pids(role)
        if not pids:
            raise CommandError(f"{self.name}: no {role} process runs")
        os.kill(pids[0], signal_number)
        return pids[0]

    async def weft_command(self, *arguments: str, check: bool = True) -> str:
        """Run a short ``weft`` command on this host and return its output.

        The command does not get ``--http-addr`` for the node's API; :meth:`ask_weft` adds that.

        Raises:
            CommandError: the command fails.
        """
        done = await self.run(
            *weft_argv(), *arguments, check=check, env=weft_environment(self.code)
        )
        return done.stdout

    async def report(self) -> dict[str, Any]:
        """Return the node's JSON report.

        This uses HTTP directly, because polling with a ``weft`` command would use a whole core.

        Raises:
            CommandError: the node does not respond.
        """
        await anyio.sleep(_REPORT_LAG_S)
        return msgspec.json.decode(await self._get_json("/report"), type=dict[str, Any])

    async def _get_json(self, path: str) -> bytes:
        # Retry, because a control process that has just replaced another may not listen yet.
        api = httpcore2.AsyncConnectionPool(uds=str(self.run_path / "weave.sock"), retries=4)
        try:
            with anyio.fail_after(_REPORT_TIMEOUT_S):
                async with api:
                    response = await api.request(
                        "GET", f"http://localhost{path}", headers={"Accept": "application/json"}
                    )
        except (TimeoutError, httpcore2.NetworkError, httpcore2.ProtocolError) as err:
            raise CommandError(f"{self.name}: no report: {err!r}") from err
        if response.status != HTTPStatus.OK:
            raise CommandError(f"{self.name}: no report: {response.status} {response.content!r}")
        return response.content

    async def weft_status(self, part: str = "") -> str:
        """Return the node's status text, or a part of it.

        Raises:
            CommandError: the node does not respond.
        """
        parts = [part] if part else []
        return await self.weft_command("status", *parts, "--http-addr", self.http_socket)

    async def connections(self) -> list[dict[str, Any]]:
        """Return the node's connections and targets from its report."""
        found: list[dict[str, Any]] = (await self.report())["Router"]["Connections"] or []
        return found

    async def path_to(self, other: Host) -> dict[str, Any]:
        """Return the record of ``weft status paths`` for a host; empty if it is not known."""
        body = await self._get_json("/status/paths")
        records = msgspec.json.decode(body, type=list[dict[str, Any]])
        return next((each for each in records if each["Name"] == other.peer_name), {})

    async def connect(self, *peers: str, replace: bool = False) -> None:
        """Run ``weft connect``.

        Raises:
            CommandError: a peer was refused.
        """
        flags = ["--replace"] if replace else []
        await self.weft_command("connect", "--http-addr", self.http_socket, *flags, *peers)

    async def forget(self, *peers: str) -> None:
        """Run ``weft forget``.

        Raises:
            CommandError: the command fails.
        """
        await self.weft_command("forget", "--http-addr", self.http_socket, *peers)

    async def ask_weft(self, command: str, *words: str) -> str:
        """Run a ``weft`` command against the running node, and return its output.

        Raises:
            CommandError: the command fails.
        """
        return await self.weft_command(command, "--http-addr", self.http_socket, *words)

    async def invite(self, *options: str) -> str:
        """Run ``weft invite`` and return the token.

        Raises:
            CommandError: the command fails.
        """
        made = await self.ask_weft("invite", "--json", *options)
        return str(msgspec.json.decode(made)["Token"])

    async def attach_guest(self, name: str, words: Sequence[str]) -> list[str]:
        """Run ``weft attach`` and return the addresses of container ``name``.

        Raises:
            CommandError: the command is refused.
        """
        return (await self.ask_weft("attach", *words, name)).split()

    async def detach_guest(self, name: str, words: Sequence[str] = ()) -> list[str]:
        """Run ``weft detach`` and return the addresses that container ``name`` had.

        Raises:
            CommandError: the command fails.
        """
        return (await self.ask_weft("detach", *words, name)).split()

    async def expose(self, *words: str) -> list[str]:
        """Run ``weft expose`` and return this host's addresses on the overlay.

        Raises:
            CommandError: the command is refused.
        """
        return (await self.ask_weft("expose", *words)).split()

    async def hide(self, *words: str) -> list[str]:
        """Run ``weft hide`` and return the addresses that this host had.

        Raises:
            CommandError: the command fails.
        """
        return (await self.ask_weft("hide", *words)).split()

    async def audit(self) -> dict[str, list[str]]:
        """Run ``weft audit`` and return its findings by kind.

        Raises:
            CommandError: the node does not respond.
        """
        argv = ("audit", "--json", "--http-addr", self.http_socket)
        text = await self.weft_command(*argv, check=False)
        return msgspec.json.decode(text, type=dict[str, list[str]])

    async def wait_established(self, count: int, timeout_s: float = 60.0) -> None:
        """Wait until exactly ``count`` connections are established and nothing else is listed.

        Raises:
            CommandError: the wait takes too long; the message has the status.
        """
        limit = time.monotonic() + timeout_s
        while True:
            states = [each["State"] for each in await self.connections()]
            if states == ["established"] * count:
                return
            if time.monotonic() > limit:
                status = await self.weft_status("connections")
                raise CommandError(f"{self.name}: not {count} connections established:\n{status}")
            await anyio.sleep(0.1)

    def ports(self, bridge: str = BRIDGE) -> Sequence[str]:
        """Return the names of the bridge's ports."""
        return self.namespaces.call(
            self.namespace,
            lambda: sorted(os.listdir(f"/sys/class/net/{bridge}/brif")),  # noqa: PTH208
            mounts=True,
        )
