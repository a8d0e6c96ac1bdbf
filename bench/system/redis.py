"""A benchmark of a real application between two containers: Redis under ``redis-benchmark``.

``tools/setup.sh`` unpacks Debian's Redis packages below ``build/`` instead of installing them,
because installing them would start a server.
"""

from __future__ import annotations

import csv
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from bench.environment import ROOT
from bench.system.load import TURN_TIMEOUT_S, LoadError, Pair, await_text
from weftnet.base.errors import ConfigError

CLIENTS: Final = 50
_PACKAGES: Final = ROOT / "build" / "packages"
_UNPACKED: Final = _PACKAGES / "redis-tools" / "usr" / "bin"
_LIBRARIES: Final = ("libjemalloc2", "liblzf1")


def is_available() -> bool:
    """Return True if Redis is unpacked, or installed on this machine."""
    return _UNPACKED.is_dir() or all(map(shutil.which, ("redis-server", "redis-benchmark")))


class Redis:
    """The programs of Redis, which leave a link in ``build_dir``.

    Raises:
        ConfigError: Redis is missing.
    """

    def __init__(self, build_dir: Path) -> None:
        if not is_available():
            raise ConfigError("redis-benchmark is missing: run `tools/setup.sh bench`")
        self._server, self._client = "redis-server", "redis-benchmark"
        self._environment = dict(os.environ)
        if _UNPACKED.is_dir():
            # Debian ships one program, which is the server if it is called by that name.
            link = build_dir.resolve() / self._server
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(_UNPACKED / "redis-check-rdb")
            self._server, self._client = str(link), str(_UNPACKED / self._client)
            found = (path for name in _LIBRARIES for path in (_PACKAGES / name).glob("usr/lib/*"))
            self._environment["LD_LIBRARY_PATH"] = ":".join(map(str, found))

    def version(self) -> str:
        """Return the server's release, such as ``7.0.15``.

        Raises:
            LoadError: the server does not run on this machine.
        """
        argv = [self._server, "--version"]
        done = subprocess.run(
            argv, env=self._environment, capture_output=True, text=True, check=False
        )
        if (found := re.search(r" v=(\S+)", done.stdout)) is None:
            raise LoadError(f"redis-server does not run: {done.stderr or done.stdout}")
        return found[1]

    async def requests_per_s(self, pairs: Sequence[Pair], *, requests: int) -> dict[str, float]:
        """Return each variant's rate of ``SET`` commands, from one turn of ``requests``.

        Raises:
            WeftError: a program failed, or the server responded with an error.
        """
        with ExitStack() as running:
            servers = []
            for pair in pairs:
                options = ("--bind", pair.server.ipv4, "--protected-mode", "no", "--save", "")
                server = pair.server.spawn(self._server, *options, env=self._environment)
                servers.append(running.enter_context(closing(server)))
            for server in servers:
                await await_text(server, "Ready to accept connections")
            return {pair.variant: await self._turn(pair, requests) for pair in pairs}

    async def _turn(self, pair: Pair, requests: int) -> float:
        done = await pair.client.run(
            *(self._client, "-h", pair.server.ipv4, "--csv", "-t", "set"),
            *("-c", str(CLIENTS), "-n", str(requests)),
            env=self._environment,
            timeout_s=TURN_TIMEOUT_S,
        )
        for row in csv.reader(done.stdout.splitlines()):
            if row[:1] == ["SET"]:
                return float(row[1])
        raise LoadError(f"{pair.variant}: redis-benchmark printed no rate: {done.stdout!r}")
