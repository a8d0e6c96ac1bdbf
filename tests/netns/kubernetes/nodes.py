"""Helpers that run the DaemonSet's pods, and check their connections and Events."""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable
from contextlib import closing

import anyio
import anyio.to_thread

from tests.netns.kube import Cluster
from tests.netns.support import http_get
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.lab.host import Host


async def is_greeted(client: Host, node: Host, source: str = "") -> bool:
    """Return whether the node begins its handshake with a client, once its port is open."""
    with client.call(lambda: socket.socket(Family.of(node.address).af)) as raw:
        raw.settimeout(30)
        raw.bind((source or client.address, 0))
        await until(lambda: raw.connect_ex((node.address, 6783)) == 0, "the port is open")
        return bool(await anyio.to_thread.run_sync(raw.recv, 5))


async def connected(host: Host, *others: Host) -> None:
    """Wait until these are the host's neighbours."""

    async def are_all() -> bool:
        text = await http_get(host, "/status/connections")
        lines = [line for line in text.splitlines() if " established " in line]
        return len(lines) == len(others) and all(f"({each.name})" in str(lines) for each in others)

    await until(
        are_all, f"{host.name} has {[each.name for each in others]}", timeout_s=90, poll_s=0.2
    )


async def event(cluster: Cluster, host: Host, *words: str) -> None:
    """Wait for an Event of the host's Node that has all these words."""

    def is_sent() -> bool:
        return any(
            each["involvedObject"]["name"] == host.name
            and all(word in each["message"] for word in words)
            for each in cluster.api.events
        )

    await until(is_sent, f"an Event of {host.name}: {words}", timeout_s=90)


class NodePod:
    """A pod of the DaemonSet; ``secret`` has the keys of its Secret, ``wrapper`` confines it."""

    def __init__(
        self,
        cluster: Cluster,
        host: Host,
        name: str,
        secret: dict[str, str],
        *wrapper: str,
        **environ: str,
    ) -> None:
        self._path = host.run_path / name / "ready"
        (host.run_path / name / "secret").mkdir(parents=True)
        for key, value in secret.items():
            (host.run_path / name / "secret" / key).write_text(value)
        inside = f"/run/{host.name}/{name}"
        environ["WEAVE_PASSWORD_DIR"] = f"{inside}/secret"
        cluster.start(host, "--standby", f"--ready-file={inside}/ready", wrapper=wrapper, **environ)
        assert host.weft is not None
        self.process = host.weft

    @property
    def is_ready(self) -> bool:
        return self._path.exists()

    async def ready(self) -> None:
        await self._until(self._path.exists, "ready")

    async def unready(self, words: str) -> None:
        reason = self._path.with_suffix(".reason")
        await self._until(
            lambda: not self._path.exists() and reason.exists() and words in reason.read_text(),
            words,
        )

    async def fails(self, code: int = 1) -> str:
        """Wait for the exit; return the last line of the log, which a kubelet shows."""
        await self._until(lambda: self.process.returncode == code, "an exit")
        assert not self._path.exists()
        return self.process.stderr().splitlines()[-1]

    async def delete(self) -> None:
        self.process.kill(signal.SIGTERM)
        await self.ends()

    async def ends(self) -> str:
        """Wait for the exit; return the log."""
        await self._until(lambda: self.process.returncode is not None, "the end")
        with closing(self.process):
            return self.process.stderr()

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            await until(condition, what, timeout_s=90.0)
        except AssertionError as err:
            raise AssertionError(f"{err}\n{self.process.stderr()[-3000:]}") from err
