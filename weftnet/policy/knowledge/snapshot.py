"""The file with the last known state of the cluster, for a start without the API server.

The file is only a cache: if it is missing or unreadable, the node waits for the API server.

The file has the IPv6 addresses in a separate field. An address block of a policy is saved with its
IPv4 ranges only, because msgpack has no integers of 128 bits. Its IPv6 ranges are restored by
parsing the block's text.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, TypeGuard

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.policy.knowledge.node_records import NodeRecord
from weftnet.policy.knowledge.pod_addresses import PodAddresses, PodRef
from weftnet.policy.rules.addresses import of_family, ranges_in
from weftnet.policy.rules.fields import parse_block
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Block, Node, Peer, Policy, Rule
from weftnet.policy.rules.objects import KnownPod

log = logging.getLogger(__name__)

FILE: Final = "policy.state"
#: The format number of a new file. A stored file may have the number 1, with the same content.
FORM: Final = 2


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The state of the cluster. API objects are keyed by the names that the API gives them.

    The last six fields come from gossip and from this host. ``announced`` maps an address to the
    pod that has it, and ``withdrawn`` lists the addresses that pods have released. ``hosts`` maps
    each host's address in the pod network to that of its Node. ``node_addresses`` are those of this
    host's Node. ``outside_peers`` are the mesh peers that are not Nodes, and ``records`` has the
    :class:`NodeRecord` of each peer that is a Node.
    """

    pods: Mapping[str, KnownPod]
    namespaces: Mapping[str, Labels]
    policies: Mapping[str, Policy]
    cluster_policies: Mapping[str, Policy]
    form: int = FORM
    nodes: Mapping[str, Node] = msgspec.field(default_factory=dict)
    announced: Mapping[str, PodRef] = msgspec.field(default_factory=dict)
    hosts: Mapping[str, str] = msgspec.field(default_factory=dict)
    node_addresses: tuple[str, ...] = ()
    withdrawn: tuple[tuple[str, PodRef], ...] = ()
    outside_peers: frozenset[int] = frozenset()
    records: Mapping[int, NodeRecord] = msgspec.field(default_factory=dict)

    def holders(self) -> dict[str, PodRef]:
        """Return the pod that had each address."""
        assignment = PodAddresses()
        claims: dict[str, dict[PodRef, bool]] = {}
        for found, has in ((self.withdrawn, False), (self.announced.items(), True)):
            for address, pod in found:
                claims.setdefault(address, {})[pod] = has
        assignment.change(self.pods, claims, ())
        return {address: pod for address, _, pod in assignment.moves if pod is not None}


class _Ipv6(msgspec.Struct, frozen=True):
    """The IPv6 part of a snapshot, which is saved separately. The fields are as in the snapshot.

    ``pods`` and ``nodes`` have only the IPv6 addresses of each object.
    """

    pods: Mapping[str, tuple[str, ...]] = {}
    nodes: Mapping[str, tuple[str, ...]] = {}
    announced: Mapping[str, PodRef] = {}
    hosts: Mapping[str, str] = {}


class _Saved(ClusterSnapshot, frozen=True):
    """The content of the file."""

    ipv6: _Ipv6 = _Ipv6()


def load(path: Path) -> ClusterSnapshot | None:
    """Read the state of the last run; return None if there is none. Blocks."""
    try:
        found = _joined(msgspec.msgpack.decode(path.read_bytes(), type=_Saved))
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError, ValueError, RecursionError) as err:
        log.warning("cannot read the saved policies", extra=kv(file=path, reason=str(err)))
        return None
    return found if found.form in (1, FORM) else None


def encode(state: ClusterSnapshot) -> bytes:
    """Return the content of the file."""
    return msgspec.msgpack.encode(_split(state))


def _split(state: ClusterSnapshot) -> _Saved:
    pods = {key: of_family(each.pod.addresses, Family.IPV6) for key, each in state.pods.items()}
    nodes = {key: of_family(each.addresses, Family.IPV6) for key, each in state.nodes.items()}
    ipv6 = _Ipv6(
        {key: each for key, each in pods.items() if each},
        {key: each for key, each in nodes.items() if each},
        {key: each for key, each in state.announced.items() if Family.of(key) is Family.IPV6},
        dict(pair for pair in state.hosts.items() if of_family(pair, Family.IPV6)),
    )
    saved = replace(
        _Saved(*msgspec.structs.astuple(state)),
        announced={key: each for key, each in state.announced.items() if key not in ipv6.announced},
        hosts={key: each for key, each in state.hosts.items() if key not in ipv6.hosts},
        ipv6=ipv6,
    )
    return _changed(saved, ipv6, lambda both, _: of_family(both, Family.IPV4), _ipv4_block)


def _joined(saved: _Saved) -> ClusterSnapshot:
    *fields, ipv6 = msgspec.structs.astuple(saved)
    state = replace(
        ClusterSnapshot(*fields),
        announced={**saved.announced, **ipv6.announced},
        hosts={**saved.hosts, **ipv6.hosts},
    )
    return _changed(state, ipv6, operator.add, lambda each: parse_block(each.text))


def _has_ipv6(peer: Peer) -> TypeGuard[Block]:
    return isinstance(peer, Block) and peer.nodes is None and ":" in peer.text


def _ipv4_block(block: Block) -> Block:
    ranges, without = (ranges_in(each, Family.IPV4) for each in (block.ranges, block.without))
    return replace(block, ranges=ranges, without=without)


def _changed[Snapshot: "ClusterSnapshot"](
    state: Snapshot,
    ipv6: _Ipv6,
    addresses: Callable[[tuple[str, ...], tuple[str, ...]], tuple[str, ...]],
    block: Callable[[Block], Block],
) -> Snapshot:
    """Return a copy of ``state`` in which the parts that involve IPv6 are converted.

    ``addresses`` converts the addresses of a pod or Node. It gets the object's addresses in
    ``state``, and those in ``ipv6``. ``block`` converts each address block with an IPv6 network.
    """
    pods, nodes = dict(state.pods), dict(state.nodes)
    for key in ipv6.pods.keys() & pods.keys():
        pod = replace(pods[key].pod, addresses=addresses(pods[key].pod.addresses, ipv6.pods[key]))
        pods[key] = replace(pods[key], pod=pod)
    for key in ipv6.nodes.keys() & nodes.keys():
        nodes[key] = replace(nodes[key], addresses=addresses(nodes[key].addresses, ipv6.nodes[key]))

    def rule(given: Rule) -> Rule:
        peers = given.peers and tuple(
            block(each) if _has_ipv6(each) else each for each in given.peers
        )
        return replace(given, peers=peers)

    def policy(given: Policy) -> Policy:
        peers = (
            peer for rules in given.rules.values() for each in rules for peer in each.peers or ()
        )
        if not any(map(_has_ipv6, peers)):
            return given
        return replace(
            given,
            rules={direction: tuple(map(rule, rules)) for direction, rules in given.rules.items()},
        )

    policies, cluster_policies = (
        {key: policy(each) for key, each in kind.items()}
        for kind in (state.policies, state.cluster_policies)
    )
    return replace(
        state, pods=pods, nodes=nodes, policies=policies, cluster_policies=cluster_policies
    )
