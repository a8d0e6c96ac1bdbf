"""The warnings in ``weft status`` that say why a node does not enforce policies as written."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final

from weftnet.base.ip import Family
from weftnet.base.text import list_some
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall import missing_parts
from weftnet.host.firewall.bridge_netfilter import REMEDY
from weftnet.linux.packet_filter.nft_parts import Part, describe
from weftnet.policy.kernel.layout import ESSENTIAL
from weftnet.policy.knowledge.api_cache import ApiCache
from weftnet.policy.rules.cluster_policy import VERSION
from weftnet.policy.rules.model import Policy

_NAMED_MAX: Final = 10
_REDUCED: Final = {
    Part.BRIDGE: "are unprotected from multicast, link-local IPv6 and other protocols than IP",
    Part.FIB_INET: "admit their own node only if their policies do",
}


def of_cache(cache: ApiCache) -> Iterator[NodeWarning]:
    """Yield warnings if the node's copy of the policies is missing or stale."""
    if not cache.is_known:
        text = f"network policy is not known yet, so no pod starts: {cache.problem()}"
        yield NodeWarning(WarningCode.POLICY_UNKNOWN, text)
    elif problem := cache.problem():
        text = f"changes of network policy do not arrive: {problem}"
        yield NodeWarning(WarningCode.POLICY_STALE, text)
    if cache.is_version_unknown:
        yield NodeWarning(
            WarningCode.POLICY_VERSION_UNKNOWN,
            f"the cluster does not serve ClusterNetworkPolicies as {VERSION}, so only those "
            "that this node has read before are enforced",
            "let their CustomResourceDefinition serve this version, or upgrade Weftnet",
        )


def of_unknown_pods(keys: Sequence[str]) -> Iterator[NodeWarning]:
    """Yield a warning if pods of this host are isolated because the API does not show them."""
    if keys:
        yield NodeWarning(
            WarningCode.POLICY_POD_UNKNOWN,
            "the API server does not show these pods, so every policy that could select them "
            f"denies all their connections: {list_some(keys, _NAMED_MAX)}",
            "for a static pod, the kubelet's log says why its mirror pod is refused; if etcd was "
            "restored, restart the kubelet",
        )


def of_kernel(
    problem: str, closed: Mapping[str, Policy], bypassing: Sequence[Family]
) -> Iterator[NodeWarning]:
    """Yield warnings about rules that are not in the kernel, or that packets bypass.

    ``closed`` are the policies that could not be installed, by name. ``bypassing`` are the address
    families whose bridged packets do not traverse the packet filter (br_netfilter).
    """
    if problem:
        text = f"network policy is not enforced: {problem}"
        yield NodeWarning(WarningCode.POLICY_NOT_ENFORCED, text)
    for name in sorted(closed)[:_NAMED_MAX]:
        text = f"{name}: {closed[name].problem}"
        yield NodeWarning(WarningCode.POLICY_NOT_INSTALLED, text, subject=name)
    if len(closed) > _NAMED_MAX:
        text = f"{len(closed) - _NAMED_MAX} more policies are not installed"
        yield NodeWarning(WarningCode.POLICY_NOT_INSTALLED, text, "'weft policy list' names them")
    if bypassing:
        packets = "packets" if Family.IPV4 in bypassing else "IPv6 packets"
        yield NodeWarning(
            WarningCode.POLICY_ISOLATES_PODS,
            f"pods under a policy are isolated from all other pods: bridged {packets} bypass the "
            "packet filter",
            REMEDY,
        )


def of_missing(missing: Set[Part]) -> Iterator[NodeWarning]:
    """Yield warnings about the nftables features that policies need and this kernel lacks."""
    if essential := missing & ESSENTIAL:
        effects = (text for part, text in _REDUCED.items() if part in essential)
        text = f"{describe(essential)}, so no pod starts under a network policy, and running ones "
        yield NodeWarning(
            WarningCode.POLICY_NOT_ENFORCED, text + " and ".join(effects), missing_parts.REMEDY
        )
    yield from missing_parts.warnings(missing - ESSENTIAL)


def of_old_routers(names: Sequence[str]) -> Iterator[NodeWarning]:
    """Yield a warning if there are peers whose containers can spoof IPv6 addresses."""
    if names:
        yield NodeWarning(
            WarningCode.POLICY_OLD_ROUTERS,
            "containers can evade network policy by a pod's IPv6 address on nodes with Weave Net: "
            f"{list_some(names, _NAMED_MAX)}",
            "migrate those nodes",
        )


def of_controllers(names: Iterable[str]) -> Iterator[NodeWarning]:
    """Yield a warning for each other policy controller on this host."""
    for name in names:
        yield NodeWarning(
            WarningCode.OTHER_POLICY_CONTROLLER,
            f"{name} enforces network policy here, too, so both have to allow a connection",
            "remove it, or leave network policy to it with --expect-npc",
            name,
        )
