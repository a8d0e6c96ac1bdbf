"""A caller of CNI plugins with as little overhead as possible: one posix_spawn and one wait.

One thread makes all calls. That thread is in the host's network namespace, because the reference
plugins work in the namespace in which they are started.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from weftnet.base.errors import WeftError
from weftnet.lab import syscalls


@dataclass(slots=True, frozen=True)
class CniNetwork:
    """A plugin and the file with its configuration."""

    plugin: Path
    config: Path

    @classmethod
    def write(cls, plugin: Path, directory: Path, name: str, shape: Mapping[str, Any]) -> Self:
        """Write the configuration to a file in ``directory`` and return the network."""
        path = directory / f"{name}.json"
        path.write_text(json.dumps({"cniVersion": "1.0.0", "name": name, **shape}))
        return cls(plugin, path)


class Burst(msgspec.Struct, frozen=True):
    """Simultaneous ADDs: their number, the time until the last end, the output of failed ones."""

    calls: int
    seconds: float
    errors: list[str]

    @property
    def share(self) -> float:
        """The share of the calls that succeeded."""
        return 1 - len(self.errors) / self.calls


class PodNamespaces:
    """The network namespaces of pods, kept by descriptors."""

    def __init__(self, count: int) -> None:
        self.fds: list[int] = []
        maker = threading.Thread(target=self._make, args=(count,))
        maker.start()
        maker.join()
        if len(self.fds) != count:
            raise WeftError("no privilege for network namespaces")

    def _make(self, count: int) -> None:
        for _ in range(count):
            syscalls.unshare(syscalls.CLONE_NEWNET)
            self.fds.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

    def path(self, index: int) -> str:
        """Return the path of a pod's namespace for other processes."""
        return f"/proc/{os.getpid()}/fd/{self.fds[index]}"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for fd in self.fds:
            os.close(fd)
        self.fds.clear()


class Caller:
    """A thread that starts plugins in a host's network namespace.

    With ``passes_names`` a container's ID is also its name, which the node registers in DNS.
    """

    def __init__(
        self, netns: str, directory: Path, path: str, *, passes_names: bool = False
    ) -> None:
        self._passes_names = passes_names
        self._output = directory / "stdout"
        self._path = path
        self._thread = ThreadPoolExecutor(1, initializer=_enter, initargs=(netns,))

    def spawn(
        self, command: str, network: CniNetwork, container: str, netns: str, output: Path
    ) -> int:
        """Start a plugin and return its process id. Only call it on the caller's own thread."""
        environment = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": container,
            "CNI_NETNS": netns,
            "CNI_IFNAME": "eth0",
            "CNI_PATH": self._path,
            "PATH": os.environ["PATH"],
        }
        if self._passes_names:
            environment["CNI_ARGS"] = f"IgnoreUnknown=1;K8S_POD_NAME={container}"
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        actions = [
            (os.POSIX_SPAWN_OPEN, 0, str(network.config), os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(output), flags, 0o600),
        ]
        return os.posix_spawn(
            network.plugin, [str(network.plugin)], environment, file_actions=actions
        )

    def call(self, command: str, network: CniNetwork, container: str, netns: str = "") -> float:
        """Call a plugin and return the seconds until its end.

        Raises:
            WeftError: the call failed.
        """
        return self._thread.submit(self._call, command, network, container, netns).result()

    def _call(self, command: str, network: CniNetwork, container: str, netns: str) -> float:
        begin = time.perf_counter()
        pid = self.spawn(command, network, container, netns, self._output)
        _, status = os.waitpid(pid, 0)
        took_s = time.perf_counter() - begin
        if status != 0:
            raise WeftError(f"{command} of {network.plugin}: {self._output.read_text()}")
        return took_s

    def at_once(self, network: CniNetwork, pods: PodNamespaces, directory: Path) -> Burst:
        """Call ADD for all pods at once.

        Raises:
            WeftError: an address was given twice.
        """
        return self._thread.submit(self._at_once, network, pods, directory).result()

    def _at_once(self, network: CniNetwork, pods: PodNamespaces, directory: Path) -> Burst:
        outputs = [directory / f"stdout-{number}" for number in range(len(pods.fds))]
        begin = time.perf_counter()
        pids = [
            self.spawn("ADD", network, f"many{number}", pods.path(number), output)
            for number, output in enumerate(outputs)
        ]
        statuses = [os.waitpid(pid, 0)[1] for pid in pids]
        took_s = time.perf_counter() - begin
        addresses, errors = set(), []
        for status, output in zip(statuses, outputs, strict=True):
            if status == 0:
                addresses.add(json.loads(output.read_bytes())["ips"][0]["address"])
            else:
                errors.append(output.read_text())
        if len(addresses) + len(errors) != len(pids):
            raise WeftError("an address was given twice")
        return Burst(len(pids), took_s, errors)

    def close(self) -> None:
        """End the thread."""
        self._thread.shutdown()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _enter(netns: str) -> None:
    fd = os.open(netns, os.O_RDONLY | os.O_CLOEXEC)
    try:
        syscalls.setns(fd, syscalls.CLONE_NEWNET)
    finally:
        os.close(fd)
