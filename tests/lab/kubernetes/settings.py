"""The configuration files and addresses for the Kubernetes programs on a lab's hosts. Sans-IO.

Permissions are as in any cluster: each program has its own user, and RBAC and the Node authorizer
decide. Users authenticate by random tokens made for the run. That is enough on the lab's network,
which no other machine reaches.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from weftnet.base.ip import Family, join_host_port

SERVICES: Final = {Family.IPV4: "10.96.0.0/16", Family.IPV6: "fd00:96::/112"}
#: The address ranges of Weftnet, by which kube-proxy recognises pods.
PODS: Final = {Family.IPV4: "10.32.0.0/12", Family.IPV6: "fd00:32::/56"}
#: The address of the cluster's DNS Service, by the cluster's primary IP family. The lab starts no
#: DNS server by default.
DNS: Final = {Family.IPV4: "10.96.0.10", Family.IPV6: "fd00:96::a"}
API_PORT: Final = 6443
PAUSE_IMAGE: Final = "localhost/pause:1"
CRI_SOCKET: Final = "/run/containerd/containerd.sock"

ADMINISTRATOR: Final = "admin"
#: The administrator's kubeconfig, on the first host.
KUBECONFIG: Final = f"/run/kubernetes/{ADMINISTRATOR}.conf"
_USERS: Final = {
    ADMINISTRATOR: ("admin", "system:masters"),
    "kube-controller-manager": ("system:kube-controller-manager", ""),
    "kube-proxy": ("system:kube-proxy", ""),
    "kube-scheduler": ("system:kube-scheduler", ""),
}

CONTAINERD: Final = f"""\
version = 3
root = "/var/lib/containerd"
state = "/run/containerd"
[grpc]
  address = "{CRI_SOCKET}"
[plugins."io.containerd.cri.v1.images".pinned_images]
  sandbox = "{PAUSE_IMAGE}"
[plugins."io.containerd.cri.v1.runtime"]
  disable_apparmor = true
  restrict_oom_score_adj = true
"""


@dataclass(slots=True)
class Accounts:
    """The users of the API server, each with a token. ``nodes`` are the names of the nodes."""

    nodes: tuple[str, ...]
    tokens: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.tokens = {name: secrets.token_hex(16) for name in (*_USERS, *self.nodes)}

    def add_node(self, name: str) -> None:
        """Add the user of another node, unless it exists."""
        if name not in self.nodes:
            self.nodes += (name,)
            self.tokens[name] = secrets.token_hex(16)

    def token_file(self) -> str:
        """Return the content of the API server's ``--token-auth-file``."""
        return "".join(
            f'{self.tokens[name]},{user},{user},"{group}"\n' for name, user, group in self._users()
        )

    def _users(self) -> Iterator[tuple[str, str, str]]:
        for name, (user, group) in _USERS.items():
            yield name, user, group
        for name in self.nodes:
            yield name, f"system:node:{name}", "system:nodes"

    def kubeconfig(self, name: str, server: str, certificate: str) -> str:
        """Return the kubeconfig with which the user ``name`` calls the API server at ``server``.

        ``certificate`` is the path of the file by which the client verifies the server.
        """
        return _json(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "clusters": [
                    {
                        "name": "lab",
                        "cluster": {
                            "server": f"https://{join_host_port(server, API_PORT)}",
                            "certificate-authority": certificate,
                        },
                    }
                ],
                "users": [{"name": name, "user": {"token": self.tokens[name]}}],
                "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": name}}],
                "current-context": "lab",
            }
        )


def kubelet(max_pods: int, family: Family, cgroup_root: str = "") -> str:
    """Return the content of a kubelet's ``--config``. ``family`` is the cluster's primary family.

    If ``cgroup_root`` is given, the kubelet makes a cgroup below it for each QoS class and pod.
    """
    return _json(
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            # Only the API server calls the kubelet, and the API server has no client certificate.
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": cgroup_root,
            "cgroupsPerQOS": bool(cgroup_root),
            "clusterDNS": [DNS[family]],
            "clusterDomain": "cluster.local",
            "containerRuntimeEndpoint": f"unix://{CRI_SOCKET}",
            "enforceNodeAllocatable": [],
            "evictionHard": {"memory.available": "100Mi"},
            "failCgroupV1": False,
            "failSwapOn": False,
            "imageGCHighThresholdPercent": 100,
            "maxPods": max_pods,
            "nodeStatusUpdateFrequency": "2s",
            "resolvConf": "",  # the lab does not reach this machine's name servers
        }
    )


def _json(content: Mapping[str, Any]) -> str:
    return json.dumps(content, indent=1) + "\n"
