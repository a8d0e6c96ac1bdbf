"""Tests that whole nodes end the connections that policies no longer allow."""

from __future__ import annotations

import os
import select
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.server import PODS
from tests.cni.calls.runtime import Pod
from tests.netns.kubernetes.workloads import open_shop
from tests.netns.stopping import stopped
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.linux.netns import Netns
from weftnet.policy.knowledge import snapshot

pytestmark = netns()

_ENDING = {"POLICY_END_CONNECTIONS": "1"}


class MountedPod(Pod):
    """A pod whose namespace is mounted on its host, as by a runtime, at the path ``mounted``.

    The plugin runs outside of the host's mount namespace, so ``netns`` is a link that leads
    through ``/proc`` until :meth:`show_to_host`.
    """

    def __init__(self, container: str, host: Host, mounted: Path) -> None:
        assert host.weft is not None
        self._mounted, self._link = mounted, mounted.with_suffix(".link")
        self._link.symlink_to(f"/proc/{host.weft.pid}/root{mounted}")
        self.container, self.fd = container, os.open(self._link, os.O_RDONLY)

    @property
    def netns(self) -> str:
        return str(self._link)

    def show_to_host(self) -> None:
        self._link.unlink()
        self._link.symlink_to(self._mounted)


async def test_connections_end_when_no_policy_allows_them_any_more(tmp_path: Path) -> None:
    async with open_shop(tmp_path, **_ENDING) as (cluster, shop, first, second):
        with ExitStack() as held:

            def socket_in(pod: Pod) -> socket.socket:
                with Netns.open(pod.netns) as inside:
                    made = held.enter_context(inside.run(socket.socket))
                made.settimeout(10)
                return made

            def connect(name: str) -> list[socket.socket]:
                client = socket_in(shop.start(first, name, "web"))
                client.connect((shop.addresses["db-0"], 80))
                return [client, held.enter_context(listener.accept()[0])]

            def relabel(name: str) -> None:
                pods = cluster.api.collections[PODS]
                pod = pods.objects[f"shop/{name}"]
                pods.put(pod | {"metadata": pod["metadata"] | {"labels": {"app": "other"}}})

            async def ended(ends: list[socket.socket]) -> None:
                await until(lambda: select.select(ends, [], [], 0)[0] == ends, "an error")
                for each in ends:
                    with pytest.raises(ConnectionError):
                        each.recv(9)

            mounted = tmp_path / "netns"
            mounted.touch()
            await second.run("unshare", f"--net={mounted}", "true")
            database = MountedPod("db-0", second, mounted)
            listener = socket_in(shop.start(second, "db-0", "db", pod=database))
            database.show_to_host()
            listener.bind(("", 80))
            listener.listen()
            early, late, kept = map(connect, ("web-0", "web-1", "web-2"))
            relabel("web-0")
            await ended(early)

            await cluster.kill(second)
            # file and API lack the address of web-2, and its node is slow to announce it
            (second.run_path / snapshot.FILE).unlink()
            with stopped(first, "control"):
                shop.report("web-1")
                relabel("web-1")
                cluster.start(second, **_ENDING)
                await ended(late[1:])
            await second.wait_established(1)
            for sender, receiver in (kept, reversed(kept)):
                sender.send(b"data")
                assert receiver.recv(9) == b"data"

            shop.policy("jail", podSelector={}, policyTypes=["Egress"])

            def is_reset() -> bool:
                # the first node cannot enter its pods' namespaces, so the end that sends is reset
                try:
                    kept[1].send(b"data")
                except ConnectionResetError:
                    return True
                return False

            await until(is_reset, "a reset")
