"""A Kubernetes node: containerd, kubelet and kube-proxy on a host of the lab."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import anyio

from tests.lab.cgroups import prepare_for_runtime
from tests.lab.kubernetes import programs, settings
from weftnet.base.ip import Family
from weftnet.lab import cgroups
from weftnet.lab.host import Host
from weftnet.lab.process import CommandError, Process

#: Maximum time for one program to start. It is long enough for a busy machine.
START_TIMEOUT_S: Final = 180.0
_MACHINE: Final = Path(__file__).with_name("machine.sh")
_WIPE: Final = """
for link in /sys/class/net/veth* weave; do ip link delete "${link##*/}"; done
nft flush ruleset
rm -rf /var/lib/weave/* /run/weave/* /etc/cni/net.d/*
"""


class KubeNode:
    """The Kubernetes node on a lab host.

    The node has the host's name until it is replaced. ``logs`` has its running programs by name.
    """

    def __init__(self, host: Host, pod_cgroups: bool = False) -> None:
        self.host = host
        # machine.sh mounts the host's own cgroup at this path.
        self._cgroup_root = ("/" if cgroups.is_v2() else "/k8s.io") if pod_cgroups else ""
        self.name = host.name
        self.logs: dict[str, Process] = {}

    async def prepare(self) -> None:
        """Give the host its own files and control groups, by machine.sh.

        Raises:
            CommandError: the kernel refuses something.
        """
        await prepare_for_runtime(self.host, _MACHINE, START_TIMEOUT_S)
        # Add a default route, without which packets to Service addresses could not be sent.
        self.host.ip(*(f"route add {each.everywhere} dev eth0" for each in self.host.underlay))
        self.host.sysctl({"net/ipv4/ip_forward": 1})

    def write(self, path: str, text: str) -> None:
        """Write a file of this host below /run."""
        target = self.host.run_path / Path(path).relative_to("/run")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text, encoding="utf-8")

    def start(self, name: str, *arguments: str) -> Process:
        """Start the Kubernetes program ``name`` on this host; kill a running instance first."""
        if name in self.logs:
            self.logs[name].close()
        process = self.host.spawn(name, *arguments, env=programs.environment())
        self.logs[name] = process
        return process

    async def until(self, holds: Callable[[], bool], program: str) -> None:
        """Wait until ``holds`` returns True, which shows that ``program`` has started.

        Raises:
            CommandError: the program ended, or takes too long; the message has its output.
        """
        limit = time.monotonic() + START_TIMEOUT_S
        while not holds():
            process = self.logs[program]
            if process.returncode is not None or time.monotonic() > limit:
                raise CommandError(f"{program} does not start: {process.describe()}")
            await anyio.sleep(0.05)

    async def start_containerd(self) -> None:
        """Start containerd and wait until it serves.

        Raises:
            CommandError: containerd does not start.
        """
        self.write("/run/kubernetes/containerd.toml", settings.CONTAINERD)
        self.start("containerd", "--config", "/run/kubernetes/containerd.toml")
        socket = self.host.run_path / Path(settings.CRI_SOCKET).relative_to("/run")
        await self.until(socket.exists, "containerd")

    async def load(self, archive: Path) -> None:
        """Import the images of an OCI archive.

        Raises:
            CommandError: containerd refuses it.
        """
        await self.ctr("images", "import", str(archive))

    async def ctr(self, *arguments: str, check: bool = True) -> str:
        """Run containerd's client for the kubelet's containers, and return its output.

        Raises:
            CommandError: the command fails.
        """
        done = await self.host.run(
            *("ctr", "--address", settings.CRI_SOCKET, "--namespace", "k8s.io", *arguments),
            check=check,
            env=programs.environment(),
            timeout_s=START_TIMEOUT_S,
        )
        return done.stdout

    async def wipe(self) -> None:
        """Kill the kubelet and all containers, and remove what the pod network left on the host."""
        self.logs.pop("kubelet").close()
        for task in (await self.ctr("tasks", "list", "--quiet")).split():
            await self.ctr("tasks", "kill", "--signal=KILL", "--all", task, check=False)
        await self.host.run("sh", "-c", _WIPE, timeout_s=START_TIMEOUT_S)

    def start_kubelet(self, max_pods: int = 110) -> None:
        """Start the kubelet and kube-proxy."""
        underlay = self.host.underlay
        config = settings.kubelet(max_pods, Family.of(self.host.address), self._cgroup_root)
        self.write("/run/kubernetes/kubelet.json", config)
        self.start(
            "kubelet",
            "--config=/run/kubernetes/kubelet.json",
            "--kubeconfig=/run/kubernetes/kubelet.conf",
            f"--hostname-override={self.name}",
            f"--node-ip={','.join(underlay.values())}",
        )
        self.start(
            "kube-proxy",
            "--kubeconfig=/run/kubernetes/kube-proxy.conf",
            f"--hostname-override={self.name}",
            f"--cluster-cidr={','.join(settings.PODS[each] for each in underlay)}",
            "--conntrack-max-per-core=0",  # the setting would change the whole machine
        )
