"""Harness for a cluster in a lab: a real ``weft kube-node`` on each host, and a fake API server."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self

from tests.cluster.server import ApiServer, listen
from tests.cni.calls.runtime import REFERENCE, STUB, Outcome, Pod, run_plugin
from tests.waiting import until
from weftnet.cni.install import CONFLIST
from weftnet.lab.host import Host, weft_environment
from weftnet.lab.lab import Lab

_PORT = 6443
#: The variables by which the operator chooses a cluster's mode.
KEYS, OPEN = {"WEFT_HOST_KEYS": "1"}, {"WEFT_NO_PASSWORD": "1"}


class Sandbox(Protocol):
    """The facts about a pod that a runtime tells a plugin."""

    @property
    def container(self) -> str: ...

    @property
    def netns(self) -> str: ...


class Kubelets:
    """What kubelets and runtimes do on their hosts; ``environ`` names the API server."""

    def __init__(self, directory: Path) -> None:
        self._plugin = directory / "weave-net"
        self._plugin.symlink_to(STUB)
        self.environ: dict[str, str] = {}

    def start(
        self, host: Host, *options: str, wrapper: tuple[str, ...] = (), **environ: str
    ) -> None:
        """Start the node's pod without waiting for it."""
        argv = host.launch_argv(peers=[])
        argv[argv.index("launch")] = "kube-node"
        pod = {
            "NODE_NAME": host.name,
            "WEAVE_CNI_CONFIG_DIR": str(Path(host.state_prefix).parent / "net.d"),
        }
        host.weft = host.spawn(
            *wrapper,
            *argv,
            *options,
            env=weft_environment(host.code) | self.environ | pod | environ,
        )

    def call(
        self, host: Host, command: str, pod: Sandbox, *, args: str = "", **keys: Any
    ) -> Outcome:
        """Call the plugin as a runtime does, by the network list on the host.

        ``args`` are CNI_ARGS.
        """
        shape = json.loads((host.run_path / "net.d" / CONFLIST).read_text())
        config = {
            **shape["plugins"][0],
            "cniVersion": "1.1.0",
            "name": shape["name"],
            "routerSocket": str(host.run_path / "cni.sock"),
            "pendingDir": str(host.run_path / "pending-del"),
            **keys,
        }
        environment = self.variables(command, pod) | {"CNI_ARGS": args}
        stdin = json.dumps(config).encode()
        return run_plugin(self._plugin, stdin, environment, host.namespace.net_path)

    @staticmethod
    def variables(command: str, pod: Sandbox) -> dict[str, str]:
        """Return the environment in which a runtime calls a plugin."""
        return {
            "PATH": os.environ["PATH"],
            "CNI_PATH": f"/nowhere:{REFERENCE}",
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": pod.container,
            "CNI_NETNS": pod.netns,
            "CNI_IFNAME": "eth0",
        }


class Cluster(Kubelets):
    """The cluster; its API server is on the first host, with its files in ``directory``."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        super().__init__(directory)
        self.lab = lab
        self._directory = directory
        self.api = self._serve()
        self.environ = self.api.environ

    def _serve(self) -> ApiServer:
        first = self.lab.hosts[0]
        return ApiServer(
            self._directory / "account", first.call(lambda: listen(first.address, _PORT))
        )

    def __enter__(self) -> Self:
        self.api.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.api.__exit__(kind, error, trace)

    def join(self, host: Host, uid: str = "") -> None:
        """Add a Node object for the host, as its kubelet does."""
        unavailable = {"type": "NetworkUnavailable", "status": "True"}
        self.api.add_node(host.name, host.address, uid, conditions=[unavailable])

    async def start_all(self) -> None:
        """Make each host a Node, and wait until it serves and is connected to all others."""
        hosts = self.lab.hosts
        for host in hosts:
            self.join(host)
            self.start(host)
        for host in hosts:
            await self.serving(host)
            await host.wait_established(len(hosts) - 1)

    async def kill(self, host: Host) -> None:
        """Kill the host's pod."""
        assert host.weft is not None
        await host.weft.stop(signal.SIGKILL)  # the others do not outlive it
        host.weft.close()
        host.weft = None

    async def serving(self, host: Host, timeout_s: float = 60.0) -> None:
        """Wait until the host has its network list, and its Node the right condition."""

        def done() -> bool:
            assert host.weft is not None
            assert host.weft.returncode is None, host.weft.describe()
            written = (host.run_path / "net.d" / CONFLIST).exists()
            return written and self.api.condition(host.name) == "False"

        try:
            await until(done, f"{host.name} serves pods", timeout_s=timeout_s)
        except AssertionError as err:
            said = "" if host.weft is None else host.weft.stderr()[-3000:]
            raise AssertionError(f"{err}\n{said}") from err


def add(cluster: Cluster, host: Host, pod: Pod) -> str:
    """Connect a pod to the network; return its address."""
    found: str = cluster.call(host, "ADD", pod).result["ips"][0]["address"]
    return found.partition("/")[0]
