"""Decides which kinds of Kubernetes objects in manifests are read, skipped or refused. Sans-IO.

A kind is identified by its name together with its API group. The name alone is not enough: Calico
also has a NetworkPolicy, and Knative has a Service. A misspelt kind in a known group is refused,
because silently skipping a policy would make a query allow too much.
"""

from __future__ import annotations

from typing import Final

from weftnet.policy.files.documents import FieldError, quoted
from weftnet.policy.files.schema import similar
from weftnet.policy.rules import cluster_policy, network_policy

POLICIES: Final = (network_policy.KIND, cluster_policy.KIND)
CLUSTER_SCOPED: Final = (cluster_policy.KIND, "Namespace", "Node")
#: The kinds that are read, with their apiVersion.
VERSIONS: Final = {
    network_policy.KIND: network_policy.VERSION,
    cluster_policy.KIND: cluster_policy.VERSION,
    **dict.fromkeys(("Namespace", "Node", "Pod", "ReplicationController", "Service"), "v1"),
    **dict.fromkeys(("DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"), "apps/v1"),
    **dict.fromkeys(("CronJob", "Job"), "batch/v1"),
}
KUSTOMIZATION: Final = "a kustomization is not applied; give the output of `kubectl kustomize`"
#: This version of ClusterNetworkPolicy is read too, since it has the same schema.
_CLUSTER_POLICY_BETA: Final = (cluster_policy.KIND, "policy.networking.k8s.io/v1beta1")
_BY_LOWER: Final = {kind.lower(): kind for kind in VERSIONS}
_SUPERSEDED: Final = ("AdminNetworkPolicy", "BaselineAdminNetworkPolicy")
#: For each API group with a kind of policy, the group's other valid kinds, which are not read.
_OTHER_KINDS: Final = {
    "networking.k8s.io": ("Ingress", "IngressClass", "IPAddress", "ServiceCIDR"),
    "policy.networking.k8s.io": _SUPERSEDED,
}
#: Domains of API groups whose policies may have the same name as those of Kubernetes.
_VENDORS: Final = (
    "projectcalico.org",
    "tigera.io",
    "cilium.io",
    "antrea.io",
    "vmware.com",
    "k8s.aws",
)
#: Kinds that filter traffic, besides those with NetworkPolicy in their name.
_FILTERS: Final = ("AuthorizationPolicy", "EgressFirewall", "SecurityGroup", "SecurityGroupPolicy")


def is_read(api_version: str, kind: str) -> bool:
    """Return whether objects of this kind are read.

    Raises:
        FieldError: the API server has no such kind, or not in this version.
    """
    group = api_version.rpartition("/")[0]
    meant = _BY_LOWER.get(kind.lower(), "")
    if meant in POLICIES:
        if group.endswith(_VENDORS):
            return False
    elif "." in group and not group.endswith(".k8s.io"):
        return False
    if not meant and not kind.endswith("List") and kind not in _OTHER_KINDS.get(group, ()):
        ours = [each for each, version in VERSIONS.items() if version == api_version]
        meant = similar(kind, ours)
        if not meant and group in _OTHER_KINDS:
            raise FieldError(("kind",), f"{group} has no kind {quoted(kind)}")
    if not meant:
        return False
    if kind != meant:
        raise FieldError(("kind",), f"there is no kind {quoted(kind)}; write {meant}")
    is_served = api_version == VERSIONS[kind] or (kind, api_version) == _CLUSTER_POLICY_BETA
    if not is_served and (api_version or kind in POLICIES):
        given = f", not {api_version[:80]}" if api_version else ""
        raise FieldError(("apiVersion",), f"a {kind} has to be of {VERSIONS[kind]}{given}")
    return True


def describe_skipped(api_version: str, kind: str) -> str:
    """Return a note for the user about a kind that is skipped, or "" if it needs none."""
    if kind in _SUPERSEDED:
        return f"Weftnet does not enforce {kind}, so it is left out; use {cluster_policy.KIND}"
    if kind.endswith("NetworkPolicy") or kind in _FILTERS:
        return f"Weftnet does not enforce {kind[:80]} of {api_version[:80]}, so it is left out"
    if api_version.startswith("kustomize.config.k8s.io/"):
        return KUSTOMIZATION
    return ""
