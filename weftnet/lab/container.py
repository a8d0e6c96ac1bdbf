"""A lab container: a namespace with a veth to its host's bridge, which can run ping and iperf3."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Literal

import anyio

from weftnet.base.ip import Family
from weftnet.lab.late_replies import listener, with_late_replies
from weftnet.lab.machine import Machine
from weftnet.lab.measure import IperfResult, PingResult, parse_iperf, parse_ping
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.node import Node
from weftnet.lab.process import CommandError, Process

IPERF_PORT = 5201
_LISTEN = "0A"
_SERVER_START_TIMEOUT_S = 5.0
#: Time for a busy machine to start ping, in addition to ping's own timeout.
_PING_START_TIMEOUT_S = 30.0


class Container(Node):
    """A container whose ``interface`` is connected to the veth end ``port`` on its host.

    ``ipv4`` and ``ipv6`` are addresses without a prefix length.
    """

    interface = "eth0"

    def __init__(
        self,
        namespaces: Namespaces,
        namespace: Namespace,
        *,
        host: Machine,
        port: str,
        mac: str,
        ipv4: str,
        ipv6: str,
    ) -> None:
        super().__init__(namespaces, namespace)
        self.host = host
        self.port = port
        self.mac = mac
        self.ipv4 = ipv4
        self.ipv6 = ipv6

    @property
    def address(self) -> str:
        """The container's IPv4 address, or its IPv6 address if it has no IPv4 address."""
        return self.ipv4 or self.ipv6

    def set_mtu(self, mtu: int) -> None:
        """Set the MTU of both ends of the veth, so that neither end drops what the other sends."""
        self.host.ip(f"link set {self.port} mtu {mtu}")
        self.ip(f"link set {self.interface} mtu {mtu}")

    async def offloads(self, *, on: bool) -> None:
        """Switch the offloads of the container's interface on or off."""
        await self.set_offloads(self.interface, on=on)

    async def ping(
        self,
        target: Container | str,
        *,
        count: int = 3,
        interval_s: float = 0.01,
        size: int = 56,
        ipv6: bool = False,
        dont_fragment: bool | None = None,
        wait_s: float = 1.0,
    ) -> PingResult:
        """Ping ``target``. Lost replies are counted in the result, and raise no error.

        ``size`` is the ICMP payload in bytes. If ``dont_fragment`` is True, ping sets DF and obeys
        the path MTU. False clears DF, and None leaves the kernel's default.

        Raises:
            CommandError: ping cannot run at all (bad address, no route).
        """
        argv = ["ping", "-n", "-c", str(count), "-i", f"{interval_s:g}", "-s", str(size)]
        address = self._address(target, ipv6)
        ipv6 = ipv6 or Family.of(address) is Family.IPV6
        argv += ["-W", f"{wait_s:g}", "-6" if ipv6 else "-4"]
        if dont_fragment is not None:
            argv += ["-M", "do" if dont_fragment else "dont"]
        limit = count * max(interval_s, wait_s) + wait_s + _PING_START_TIMEOUT_S
        with self.call(partial(listener, ipv6=ipv6)) as seen:
            done = await self.run(*argv, address, check=False, timeout_s=limit)
            if "packets transmitted" not in done.stdout:
                said = done.stderr or done.stdout
                raise CommandError(f"{self.name}: {' '.join(argv)} {address}: {said}")
            return await with_late_replies(parse_ping(done.stdout), seen, address, wait_s)

    async def iperf(
        self,
        target: Container,
        *,
        seconds: int = 1,
        udp: bool = False,
        streams: int = 1,
        length: int | None = None,
        bitrate: str | None = None,
        congestion: str = "cubic",
        ipv6: bool = False,
        address: str | None = None,
        megabytes: int | None = None,
    ) -> IperfResult:
        """Measure the throughput to ``target`` with iperf3, whose server runs only for this test.

        The test lasts ``seconds``, or until it has sent ``megabytes`` if that is given. ``length``
        is the number of bytes per TCP write or UDP datagram. ``bitrate`` is iperf3's ``-b``;
        without it UDP is sent as fast as possible.

        Raises:
            CommandError: iperf3 fails or does not end in time.
            MeasureError: its output cannot be parsed.
        """
        server = await target.serve_iperf()
        try:
            argv = ["iperf3", "-J", "-c", address or self._address(target, ipv6)]
            argv += ["-p", str(IPERF_PORT), "-P", str(streams)]
            argv += ["-t", str(seconds)] if megabytes is None else ["-n", f"{megabytes}M"]
            argv += ["--connect-timeout", "3000"]
            if udp:
                argv += ["-u", "-b", bitrate or "0"]
            else:
                argv += ["-C", congestion]
                if bitrate is not None:
                    argv += ["-b", bitrate]
            if length is not None:
                argv += ["-l", str(length)]
            done = await self.run(*argv, check=False, timeout_s=seconds + 10.0)
            if done.returncode < 0 or not done.stdout:
                raise CommandError(f"{self.name}: {' '.join(argv)}: {done.stderr or 'killed'}")
            return parse_iperf(done.stdout)
        finally:
            server.close()

    async def serve_iperf(self) -> Process:
        """Start an iperf3 server for one test and wait until it listens. The caller closes it.

        Raises:
            CommandError: the server does not start.
        """
        server = self.spawn("iperf3", "-s", "-1", "-p", str(IPERF_PORT))
        limit = time.monotonic() + _SERVER_START_TIMEOUT_S
        while not _listens(server.pid, IPERF_PORT):
            if server.returncode is not None or time.monotonic() > limit:
                message = server.describe()
                server.close()
                raise CommandError(message)
            await anyio.sleep(0.005)
        return server

    @staticmethod
    def _address(target: Container | str, ipv6: bool) -> str:
        if isinstance(target, str):
            return target
        return target.ipv6 if ipv6 else target.address


def _listens(pid: int, port: int) -> bool:
    """Return True if a process in the network namespace of ``pid`` listens on TCP ``port``."""
    tables: tuple[Literal["tcp"], Literal["tcp6"]] = ("tcp", "tcp6")
    for table in tables:
        try:
            text = Path(f"/proc/{pid}/net/{table}").read_text()
        except OSError:
            continue
        for line in text.splitlines()[1:]:
            fields = line.split()
            if fields[3] == _LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
                return True
    return False
