"""The base class of a lab's hosts, containers and switch: a namespace in which commands run.

A :class:`Node` here is any namespace of the lab. It is not a Weftnet node.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.process import CommandError, Completed, Process, run
from weftnet.lab.sniff import Capture

#: The sysctls of every namespace in a lab, written before its first link appears. Bridged frames
#: bypass iptables unless a test changes that, because iptables lowers the throughput. IPv6
#: addresses are usable at once. Lab.facts() records the bridge settings.
SYSCTLS: dict[str, int] = {
    "net/bridge/bridge-nf-call-iptables": 0,
    "net/bridge/bridge-nf-call-ip6tables": 0,
    "net/bridge/bridge-nf-call-arptables": 0,
    "net/ipv6/conf/all/accept_dad": 0,
    "net/ipv6/conf/default/accept_dad": 0,
    "net/ipv6/conf/default/accept_ra": 0,
    "net/ipv6/conf/default/router_solicitations": 0,
}

#: The variable that names a directory in which to keep the standard error of every program that
#: :meth:`Node.spawn` starts.
LOGS_VARIABLE = "WEFT_LAB_LOGS"

_OFFLOADS = ("tx", "rx", "sg", "tso", "gso", "gro", "tx-udp-segmentation")


class Node:
    """A namespace with a name, created and owned by a Lab."""

    def __init__(self, namespaces: Namespaces, namespace: Namespace) -> None:
        self.namespaces = namespaces
        self.namespace = namespace
        self.name = namespace.name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    async def run(
        self,
        *argv: str,
        timeout_s: float = 60.0,
        check: bool = True,
        stdin: bytes = b"",
        env: Mapping[str, str] | None = None,
    ) -> Completed:
        """Run a program in this namespace until it exits, and kill what it leaves running.

        Raises:
            CommandError: the exit status is not 0 with ``check``, or the program takes too long.
            PlatformError: the program cannot be started.
        """
        return await run(
            self.namespaces,
            self.namespace,
            argv,
            timeout_s=timeout_s,
            check=check,
            stdin=stdin,
            env=env,
        )

    def spawn(
        self, *argv: str, stdin: bytes = b"", env: Mapping[str, str] | None = None
    ) -> Process:
        """Start a program in this namespace. It runs until the caller closes it or the lab ends.

        Raises:
            PlatformError: the program cannot be started.
        """
        return Process(
            self.namespaces, self.namespace, argv, stdin=stdin, env=env, log=self._log_of(argv[0])
        )

    def _log_of(self, program: str) -> Path | None:
        if not (directory := os.environ.get(LOGS_VARIABLE)):
            return None
        Path(directory).mkdir(parents=True, exist_ok=True)
        return Path(directory, f"{self.name}-{Path(program).name}-{time.time_ns()}.log")

    def ip(self, *lines: str) -> None:
        """Run ``ip`` commands here, each without the leading "ip".

        Raises:
            PlatformError: a command failed; the message names its line.
        """
        self.namespaces.ip(self.namespace, lines)

    def sysctl(self, values: Mapping[str, str | int]) -> None:
        """Write /proc/sys entries here; absent ones are skipped."""
        self.namespaces.sysctl(self.namespace, values)

    def read(self, path: str) -> str:
        """Return the text of a /proc or /sys file as seen from here.

        Raises:
            OSError: the file cannot be read.
        """
        return self.namespaces.read(self.namespace, path).strip()

    def call[T](self, function: Callable[[], T]) -> T:
        """Run a short function inside this network namespace, for example to open a socket."""
        return self.namespaces.call(self.namespace, function)

    def mtu(self, interface: str) -> int:
        """Return the MTU of an interface here.

        Raises:
            OSError: the interface does not exist.
        """
        return int(self.read(f"/sys/class/net/{interface}/mtu"))

    async def set_offloads(self, interface: str, *, on: bool) -> None:
        """Switch checksum, segmentation and receive offloads of an interface on or off.

        Raises:
            CommandError: ethtool refuses.
        """
        state = "on" if on else "off"
        features = [word for name in _OFFLOADS for word in (name, state)]
        # ethtool -K also fails if any feature is fixed. Ignore its status and check the result.
        done = await self.run("ethtool", "-K", interface, *features, check=False)
        shown = (await self.run("ethtool", "-k", interface)).stdout
        if f"generic-segmentation-offload: {state}" not in shown:
            raise CommandError(f"{self.name}: ethtool -K {interface}: {done.stderr or shown}")

    def capture(self, interface: str = "eth0") -> Capture:
        """Start to record every packet of ``interface``; the caller closes it.

        Raises:
            OSError: the interface does not exist.
        """
        return Capture(interface, f"{self.name}/{interface}", self.call)

    def enter_command(self) -> str:
        """Return a command that opens a shell here while the lab exists, for debugging."""
        space = self.namespace
        return f"nsenter --net={space.net_path} --mount={space.mount_path}"
