"""A Kubernetes cluster of real programs on the hosts of a lab.

::

    async with Cluster(nodes=3) as cluster:
        await cluster.install()
        print(await cluster.kubectl("get", "nodes"))

The control plane runs on the first host. That host is also an ordinary node, so that the API server
can reach pods. All Nodes exist from the start, but become Ready only once a pod network is
installed. Every host has its own /run, /var and /etc (see machine.sh). Nothing is left behind when
the lab ends.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import anyio
from anyio import to_thread

from tests.lab.cgroups import confine
from tests.lab.kubernetes import programs, settings
from tests.lab.kubernetes.node import START_TIMEOUT_S, KubeNode
from tests.lab.oci_image import build_image
from weftnet.base.address_plan import FAMILIES
from weftnet.base.ip import Family
from weftnet.lab.cgroups import is_v2
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError, Completed

_PAUSE: Final = Path(__file__).with_name("pause.c")
_CERTIFICATES: Final = "/run/kubernetes/certificates"
_KEY: Final = "/run/kubernetes/accounts.key"
_CONTROL_PLANE: Final = ("kube-controller-manager", "kube-scheduler")
_KUBECTL_TIMEOUT_S: Final = 60.0
READY_TIMEOUT_S: Final = 240.0
#: The arguments by which kubectl finds Weftnet.
DAEMON_SET: Final = ("--namespace=kube-system", "daemonset/weave-net")
#: With cgroup v1, each of a cluster's dozen programs would have as much CPU weight as the pods of
#: all nodes together. On a real node, the pods have at least as much as all services together.
_PODS_WEIGHT: Final = 12 * 1024


class Cluster:
    """A cluster that runs for the length of an ``async with``.

    ``images`` are OCI archives that every node has from the start. ``families`` gives the IP
    families of Nodes, Services and pods as a value of ``--ip-families``; with "both", IPv4 is
    primary. With ``pod_cgroups``, the kubelets divide CPU time by QoS class and pod, as on a real
    node.

    Raises:
        ConfigError: a program is missing, or the user is not root.
        CommandError: a program does not start.
    """

    def __init__(
        self,
        nodes: int = 3,
        images: Sequence[Path] = (programs.IMAGE,),
        families: str = "ipv4",
        *,
        pod_cgroups: bool = False,
    ) -> None:
        self.lab = Lab(nodes, containers=0, underlay=families)
        self.families = FAMILIES[families]
        self.nodes: list[KubeNode] = []
        self._images = list(images)
        self._pod_cgroups = pod_cgroups
        self._accounts = settings.Accounts(())

    async def __aenter__(self) -> Self:
        programs.check()
        await self.lab.__aenter__()
        try:
            await self._start()
        except BaseException:
            await self.lab.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.lab.__aexit__(kind, error, trace)

    async def _start(self) -> None:
        self.nodes = [KubeNode(host, self._pod_cgroups) for host in self.lab.hosts]
        pause = await to_thread.run_sync(self._pause_image)
        async with anyio.create_task_group() as group:
            for node in self.nodes:
                group.start_soon(node.prepare)
                self._accounts.add_node(node.name)
        if not (self._pod_cgroups or is_v2()):
            pods = confine(self.lab.namespaces.control_group, "cpu", ())
            (pods / "cpu.shares").write_text(str(_PODS_WEIGHT))
        await self._start_control_plane()
        certificate = (self._path(_CERTIFICATES) / "apiserver.crt").read_text()

        async def start(node: KubeNode) -> None:
            node.write("/run/kubernetes/ca.crt", certificate)
            for user, name in ((node.name, "kubelet"), ("kube-proxy", "kube-proxy")):
                node.write(f"/run/kubernetes/{name}.conf", self._kubeconfig(user))
            await node.start_containerd()
            (node.host.run_path / "kubernetes" / pause.name).write_bytes(pause.read_bytes())
            for image in (Path("/run/kubernetes", pause.name), *self._images):
                await node.load(image)
            node.start_kubelet()

        async with anyio.create_task_group() as group:
            for node in self.nodes:
                group.start_soon(start, node)
        if Family.IPV6 in self.families:
            await self.set_variables()
        await self._until_registered(time.monotonic() + READY_TIMEOUT_S)

    async def _until_registered(self, limit: float) -> None:
        """Wait until each kubelet has created its Node, at most until the monotonic ``limit``."""
        while (await self.ask("get", "nodes", *(node.name for node in self.nodes))).returncode != 0:
            if time.monotonic() > limit:
                raise CommandError("not all nodes have registered")
            await anyio.sleep(0.5)

    async def set_variables(self, **data: str) -> None:
        """Write the settings of Weftnet before it is installed: these, and the pods' families."""
        if Family.IPV6 in self.families:
            data["IPALLOC_RANGE6"] = settings.PODS[Family.IPV6]
        if Family.IPV4 not in self.families:
            data["IP_FAMILIES"] = "ipv6"
        metadata = {"name": "weave-net-settings", "namespace": "kube-system"}
        shape = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
        await self.apply(json.dumps(shape))

    def _path(self, inside: str) -> Path:
        """Return the path by which this process reaches a file below /run of the first host."""
        return self.nodes[0].host.run_path / Path(inside).relative_to("/run")

    def _kubeconfig(self, user: str) -> str:
        server = self.nodes[0].host.address
        return self._accounts.kubeconfig(user, server, "/run/kubernetes/ca.crt")

    def _pause_image(self) -> Path:
        directory = self.lab.namespaces.run_path
        program = directory / "pause"
        subprocess.run(["gcc", "-O2", "-static", "-o", program, _PAUSE], check=True)
        build_image(program, settings.PAUSE_IMAGE, directory / "pause.tar")
        return directory / "pause.tar"

    async def _start_control_plane(self) -> None:
        first = self.nodes[0]
        self._path(_KEY).parent.mkdir()
        await first.host.run("openssl", "genrsa", "-out", _KEY, "2048", timeout_s=START_TIMEOUT_S)
        first.start("etcd", "--data-dir=/var/lib/etcd", "--unsafe-no-fsync", "--log-level=warn")
        self._start_api()
        made = self._path(_CERTIFICATES)
        # Wait for the key, because the API server writes it after the certificate.
        await first.until((made / "apiserver.key").exists, "kube-apiserver")
        first.write("/run/kubernetes/ca.crt", (made / "apiserver.crt").read_text())
        for user in (settings.ADMINISTRATOR, *_CONTROL_PLANE):
            first.write(f"/run/kubernetes/{user}.conf", self._kubeconfig(user))
        await self._until_api_ready()
        for name in _CONTROL_PLANE:
            more = []
            if name == "kube-controller-manager":
                more = [
                    f"--service-account-private-key-file={_KEY}",
                    "--root-ca-file=/run/kubernetes/ca.crt",
                    "--use-service-account-credentials=true",
                ]
            config = f"--kubeconfig=/run/kubernetes/{name}.conf"
            first.start(name, config, "--leader-elect=false", *more)

    def _start_api(self) -> None:
        first = self.nodes[0]
        first.write("/run/kubernetes/tokens.csv", self._accounts.token_file())
        services = ",".join(settings.SERVICES[each] for each in self.families)
        first.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={first.host.address}",
            f"--secure-port={settings.API_PORT}",
            f"--service-cluster-ip-range={services}",
            f"--cert-dir={_CERTIFICATES}",
            "--token-auth-file=/run/kubernetes/tokens.csv",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={_KEY}",
            f"--service-account-signing-key-file={_KEY}",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--allow-privileged=true",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def stop_api(self) -> None:
        """Kill the API server."""
        self.nodes[0].logs["kube-apiserver"].close()

    async def restart_api(self) -> None:
        """Start the API server again, and wait until it serves.

        Raises:
            CommandError: the server does not start.
        """
        self._start_api()
        await self._until_api_ready()

    async def replace(self, names: Mapping[KubeNode, str]) -> None:
        """Destroy the nodes in ``names``, and start an empty node with the new name on each host.

        The API server is restarted in between, because it reads its token file only at its start.

        Raises:
            CommandError: a step fails.
        """
        for node, name in names.items():
            await node.wipe()
            await self.kubectl("delete", "node", node.name)
            there = f"--field-selector=spec.nodeName={node.name}"
            await self.kubectl("delete", "pods", "--all-namespaces", there, "--force")
            self._accounts.add_node(name)
            node.name = name
            node.write("/run/kubernetes/kubelet.conf", self._kubeconfig(name))
        await self.restart_api()
        for node in names:
            node.start_kubelet()

    async def _until_api_ready(self) -> None:
        limit = time.monotonic() + READY_TIMEOUT_S
        while (await self.ask("get", "--raw", "/readyz")).returncode != 0:
            server = self.nodes[0].logs["kube-apiserver"]
            if server.returncode is not None or time.monotonic() > limit:
                raise CommandError(f"the API server does not start: {server.describe()}")
            await anyio.sleep(0.2)

    async def ask(
        self, *arguments: str, stdin: str = "", timeout_s: float = _KUBECTL_TIMEOUT_S
    ) -> Completed:
        """Run ``kubectl`` as administrator; return its result, even after a failure."""
        return await self.nodes[0].host.run(
            *("kubectl", f"--kubeconfig={settings.KUBECONFIG}"),
            *arguments,
            stdin=stdin.encode(),
            check=False,
            env=programs.environment(),
            timeout_s=timeout_s,
        )

    async def kubectl(
        self, *arguments: str, stdin: str = "", timeout_s: float = _KUBECTL_TIMEOUT_S
    ) -> str:
        """Run ``kubectl`` as administrator and return its output.

        Raises:
            CommandError: the command fails.
        """
        done = await self.ask(*arguments, stdin=stdin, timeout_s=timeout_s)
        if done.returncode != 0:
            raise CommandError(f"kubectl {' '.join(arguments)}: {done.stderr.strip()}")
        return done.stdout

    async def get(self, *what: str) -> dict[str, Any]:
        """Return the output of ``kubectl get`` as a dictionary.

        Raises:
            CommandError: the command fails.
        """
        found: dict[str, Any] = json.loads(await self.kubectl("get", *what, "--output=json"))
        return found

    async def apply(self, manifest: str) -> str:
        """Apply a manifest by ``kubectl apply`` and return its output.

        Raises:
            CommandError: the command is refused.
        """
        return await self.kubectl("apply", "--filename=-", stdin=manifest)

    async def install(self) -> None:
        """Apply Weftnet's manifest and wait until every node is Ready.

        Raises:
            CommandError: the manifest is refused, or the wait takes too long.
        """
        await self.kubectl("apply", f"--filename={programs.MANIFEST}")
        await self.until_ready()

    async def rolled_out(self) -> None:
        """Wait until every node has only the newest pod of the pod network.

        Raises:
            CommandError: the wait takes too long.
        """
        limit = time.monotonic() + READY_TIMEOUT_S
        await self.kubectl("rollout", "status", *DAEMON_SET, timeout_s=READY_TIMEOUT_S)
        while len(await self.network_pods()) != len(self.nodes):
            if time.monotonic() > limit:
                raise CommandError("old pods of the pod network do not end")
            await anyio.sleep(1)

    async def network_pods(self) -> list[dict[str, Any]]:
        """Return the pods of the pod network's DaemonSet.

        Raises:
            CommandError: the API server does not respond.
        """
        found = await self.get("pods", "--namespace=kube-system", "--selector=name=weave-net")
        return list(found["items"])

    async def kill_container(self, node: KubeNode, name: str) -> None:
        """Kill a container of a node's Weftnet pod, and wait until its replacement is ready.

        Raises:
            CommandError: the wait takes too long.
        """

        async def status() -> dict[str, Any]:
            pods = (
                one for one in await self.network_pods() if one["spec"]["nodeName"] == node.name
            )
            statuses: list[dict[str, Any]] = next(pods)["status"]["containerStatuses"]
            return next(each for each in statuses if each["name"] == name)

        killed = (await status())["containerID"]
        await node.ctr("tasks", "kill", "--signal=KILL", killed.rpartition("/")[2])
        with anyio.move_on_after(READY_TIMEOUT_S):
            while True:
                await anyio.sleep(2)
                now, alone = await status(), len(node.host.pids("kube-node")) == 1
                if now["containerID"] != killed and now["ready"] and alone:
                    return
        raise CommandError(f"the container {name} of {node.name} does not come back")

    async def until_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until every node is Ready.

        Raises:
            CommandError: the wait takes too long; the message has the state of nodes and pods.
        """
        names = [f"node/{node.name}" for node in self.nodes]
        limit = time.monotonic() + timeout_s
        await self._until_registered(limit)  # A replaced node registers again.
        left = max(1, round(limit - time.monotonic()))
        arguments = ("wait", "--for=condition=Ready", f"--timeout={left}s", *names)
        done = await self.ask(*arguments, timeout_s=left + 10)
        if done.returncode != 0:
            state = await self.ask("get", "nodes,pods", "--all-namespaces", "--output=wide")
            raise CommandError(f"not all nodes are Ready: {done.stderr}\n{state.stdout}")
