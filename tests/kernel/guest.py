"""Base class that runs a guest kernel as a process, and collects the results of a program on it.

The guest runs in a namespace of a lab, so it always ends with this process. Its files are in
memory, and disappear with it. Each result is a file in a directory that both kernels can see.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from weftnet.lab.namespaces import Namespaces
from weftnet.lab.node import SYSCTLS
from weftnet.lab.process import CommandError, Process

#: The directory of results, as the kernel's process sees it.
RESULTS: Final = Path("/run/results")


class GuestKernel:
    """A kernel that ``argv`` starts, in a namespace with the devices that ``ip_lines`` create."""

    def __init__(self, argv: Sequence[str], ip_lines: Sequence[str] = ()) -> None:
        self._namespaces = Namespaces()
        try:
            self._results = self._namespaces.run_path / RESULTS.name
            self._results.mkdir()
            namespace = self._namespaces.create("kernel")
            self._namespaces.sysctl(namespace, SYSCTLS | {"net/ipv6/conf/default/disable_ipv6": 1})
            self._namespaces.ip(namespace, ip_lines)
            environment = {**os.environ, "TMPDIR": "/run"}  # where its memory may be a file
            self._process = Process(self._namespaces, namespace, argv, env=environment)
        except BaseException:
            self._namespaces.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._process.close()
        self._namespaces.close()

    def output(self) -> str:
        """Return what the kernel and its program have printed."""
        return self._process.stdout() + self._process.stderr()

    def result(self, name: str, timeout_s: float) -> str:
        """Wait for a result and return it.

        Raises:
            CommandError: the kernel has ended, or the time is over.
        """
        result = self._results / name
        limit = time.monotonic() + timeout_s
        while not result.exists():
            if self._process.returncode is not None and not result.exists():
                raise CommandError(f"the kernel ended before: {self.output()[-4000:]}")
            if time.monotonic() > limit:
                said = self.output()[-4000:]
                raise CommandError(f"no end within {timeout_s:g} s: {said}")
            time.sleep(0.1)
        return result.read_text()


def put_result(directory: Path, name: str, text: str) -> None:
    """Pass a result from the guest to the machine outside."""
    fresh = directory / f"{name}.new"
    fresh.write_text(text)
    fresh.rename(directory / name)
