"""Pods for the tests of addressing and network policy."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.cluster.server import NAMESPACES, PODS, POLICIES
from tests.cni.calls.runtime import Outcome, Pod
from tests.netns.kube import Cluster
from weftnet.cni.codes import CniCode
from weftnet.kube_pod.addressing.annotations import STATEFUL_LABEL
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab


class Workload:
    """A pod: its object in the API, and its sandbox on a host."""

    def __init__(
        self, cluster: Cluster, host: Host, sandbox: Pod, key: str, annotations: dict[str, str]
    ) -> None:
        self._cluster, self._host, self.sandbox, self.key = cluster, host, sandbox, key
        namespace, name = key.split("/")
        self.uid = uid = f"uid-{sandbox.container}"
        self._args = f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={uid}"
        labels = {STATEFUL_LABEL: name} if name.startswith("db-") else {}
        meta = {"namespace": namespace, "name": name, "uid": uid, "labels": labels}
        self._shape = {
            "metadata": meta | {"annotations": annotations},
            "spec": {"nodeName": host.name},
        }
        cluster.api.collections[PODS].put(self._shape)

    def call(self, command: str, **keys: Any) -> Outcome:
        return self._cluster.call(self._host, command, self.sandbox, args=self._args, **keys)

    def start(self, **keys: Any) -> str:
        """Attach the pod, report its address as a kubelet does, and return it."""
        result = self.call("ADD", **keys).result
        self.call("CHECK", prevResult=result).assert_empty()
        address: str = result["ips"][0]["address"].partition("/")[0]
        self._cluster.api.collections[PODS].put(self._shape | {"status": {"podIP": address}})
        return address

    def refusal(self, code: CniCode) -> str:
        """Check that the pod gets no address, and return its last Event."""
        assert self.call("ADD").code == code
        assert self.sandbox.links() == {"lo"}
        *_, event = (e for e in self._cluster.api.events if e["involvedObject"]["uid"] == self.uid)
        assert event["metadata"]["namespace"] == self.key.partition("/")[0]
        return str(event["message"])

    def delete(self) -> None:
        self.call("DEL").assert_empty()
        self._cluster.api.collections[PODS].remove(self.key)

    def reaches(self, address: str) -> None:
        self.sandbox.run("ping", "-c", "1", "-i", "0.2", "-w", "20", address)


class Shop:
    """The namespace ``shop``: its pods, of which the API never tells the addresses."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._pods: list[Pod] = []
        self._programs: list[subprocess.Popen[str]] = []
        #: Each pod's first address, and its last.
        self.addresses: dict[str, str] = {}
        self.addresses6: dict[str, str] = {}
        cluster.api.collections[NAMESPACES].put({"metadata": {"name": "shop"}})

    def policy(self, name: str, **spec: object) -> None:
        """Apply a NetworkPolicy."""
        meta = {"name": name, "namespace": "shop"}
        self._cluster.api.collections[POLICIES].put({"metadata": meta, "spec": spec})

    def start(
        self, host: Host, name: str, app: str, address: str = "", pod: Pod | None = None
    ) -> Pod:
        """Start a pod as kubelet and runtime do, up to the moment when its programs would start."""
        uid = f"uid-of-{name}"
        meta = {"name": name, "namespace": "shop", "uid": uid, "labels": {"app": app}}
        self._cluster.api.collections[PODS].put(
            {"metadata": meta, "spec": {"nodeName": host.name}, "status": {"phase": "Pending"}}
        )
        pod = pod or Pod(name)
        self._pods.append(pod)
        pod.run("ip", "link", "set", "lo", "up")
        args = f"IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID={uid}"
        if address:
            args += f";IP={address}"
        found = self._cluster.call(host, "ADD", pod, args=args).result
        self.addresses[name] = found["ips"][0]["address"].partition("/")[0]
        self.addresses6[name] = found["ips"][-1]["address"].partition("/")[0]
        return pod

    def report(self, name: str) -> None:
        """Tell the API a pod's address, as the kubelet does after some seconds."""
        pods = self._cluster.api.collections[PODS]
        status = {"phase": "Running", "podIPs": [{"ip": self.addresses[name]}]}
        pods.put(pods.objects[f"shop/{name}"] | {"status": status})

    def close_later(self, pods: list[Pod]) -> None:
        """Let sandboxes end with the shop."""
        self._pods += pods

    def spawn(self, pod: Pod, *argv: str) -> subprocess.Popen[str]:
        """Start a program in a pod; it ends with the shop."""
        argv = ("nsenter", f"--net={pod.netns}", *argv)
        self._programs.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
        return self._programs[-1]

    def close(self) -> None:
        for program in self._programs:
            with program:
                program.kill()
        for pod in self._pods:
            pod.close()


def reaches(pod: Pod, address: str) -> bool:
    """Whether the response to one packet comes."""
    return "1 received" in pod.run("ping", "-c", "1", "-W", "1", address, check=False)


@asynccontextmanager
async def open_shop(
    tmp_path: Path, *, spare: int = 0, **environ: str
) -> AsyncIterator[tuple[Cluster, Shop, Host, Host]]:
    """Run two nodes. All pods are isolated, but those of "web" may reach those of "db".

    The lab has ``spare`` further hosts, on which no node runs.
    """
    async with Lab(2 + spare) as lab:
        first, second = lab.hosts[:2]
        with Cluster(lab, tmp_path) as cluster:
            shop = Shop(cluster)
            shop.policy("closed", podSelector={}, policyTypes=["Ingress"])
            web = {"podSelector": {"matchLabels": {"app": "web"}}}
            shop.policy(
                "db",
                podSelector={"matchLabels": {"app": "db"}},
                policyTypes=["Ingress"],
                ingress=[{"from": [web]}],
            )
            for host in (first, second):
                cluster.join(host)
                cluster.start(host, **environ)
            for host in (first, second):
                await cluster.serving(host)
                await host.wait_established(1)
            try:
                yield cluster, shop, first, second
            finally:
                shop.close()
