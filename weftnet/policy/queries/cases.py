"""Expands a policy query into the concrete connections (*cases*) to evaluate. Sans-IO.

Each end of a query, a *party*, may stand for many pods or addresses. Those that no policy
distinguishes form one class, and there is one case for each pair of classes.

Unknown facts are not guessed; each possibility becomes a case. A pod without an address is tried in
each part of the pods' range that policies treat differently. If the other end is a Node, a pod
whose Node is unknown is tried both on that Node and on another one.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.policy.queries.classes import AddressClasses, PodClasses
from weftnet.policy.queries.cluster import Cluster, Member
from weftnet.policy.queries.parties import Party
from weftnet.policy.rules.addresses import families_of, of_family, preferred
from weftnet.policy.rules.evaluator import End, Rules
from weftnet.policy.rules.model import Direction

#: Maximum number of cases that one query evaluates.
CASES_MAX: Final = 1000


class Candidate(msgspec.Struct, frozen=True):
    """One concrete pod or host that a party may stand for.

    ``is_host`` means that it is a Node, or a pod on a Node's network. ``node`` is "" if its Node is
    not known. ``is_sample`` means that its real address is unknown, and that ``end`` has an example
    address. If policies distinguish several such examples, ``place`` describes this one for the
    user. ``has_all_names`` means that ``end`` has all the domain names that the source has resolved
    to this address.
    """

    name: str
    end: End
    member: Member | None = None
    node: str = ""
    is_host: bool = False
    is_sample: bool = False
    place: str = ""
    has_all_names: bool = False


class Case(msgspec.Struct, frozen=True):
    """One connection to evaluate, with the relevant policies.

    ``condition`` tells the user when this case applies, such as "on the same Node".
    """

    source: Candidate
    destination: Candidate
    rules: Rules
    condition: str = ""
    are_replicas: bool = False


def distinct(cluster: Cluster, members: Iterable[Member]) -> list[Member]:
    """Return one pod of each class that policies distinguish, ignoring the pods' addresses."""
    classes = PodClasses(cluster.policies)
    return _first_of((each, (classes.of(each.pod), each.host_network)) for each in members)


def common_families(cluster: Cluster, source: Party, destination: Party) -> list[Family]:
    """Return the address families in which one party can connect to another.

    Raises:
        ConfigError: the parties have no family in common.
    """
    ours, theirs = _families(cluster, source, destination), _families(cluster, destination, source)
    if found := [each for each in Family if each in ours and each in theirs]:
        return found
    parties = ((source, ours), (destination, theirs))
    has = (
        f"{party.name} has {f'only {families.pop()}' if families else 'no address'}"
        for party, families in parties
    )
    raise ConfigError(f"there is no common family: {', and '.join(has)}")


def _families(cluster: Cluster, party: Party, other: Party) -> set[Family]:
    if party.members:
        found = {
            family
            for member in party.members
            for family in _possible(cluster, member, party, other)
        }
    elif party.node and not party.families:
        found = set(families_of(cluster.nodes[party.node].addresses))
    else:
        found = set(Family)
    return found.intersection(party.families or Family)


def _possible(cluster: Cluster, member: Member, *parties: Party) -> Collection[Family]:
    """Return the address families that a pod may have.

    Files may say nothing about that. If the query then names one family, the pod gets that family.
    """
    asked = {family for party in parties for family in party.families}
    node = cluster.nodes.get(member.node) if member.host_network else None
    is_known = cluster.is_live or cluster.prefix or (node or member.pod).addresses
    return asked if len(asked) == 1 and not is_known else cluster.families_at(member)


def find_cases(cluster: Cluster, source: Party, destination: Party, family: Family) -> list[Case]:
    """Return the cases for connections from one party to another, in one of their common families.

    Raises:
        ConfigError: there are more than CASES_MAX.
    """
    too_many = ConfigError(
        f"{source.name} → {destination.name}: policies tell more than {CASES_MAX} cases of this "
        "apart; name single pods or addresses"
    )
    kinds = [distinct(cluster, each.members) for each in (source, destination)]
    if max(len(kinds[0]), 1) * max(len(kinds[1]), 1) > CASES_MAX:
        raise too_many
    rules = cluster.rules(member.pod for members in kinds for member in members)
    egress, ingress = (
        {
            str(policy): policy
            for member in members
            for policy in rules.selecting(member.pod, direction)
        }
        for members, direction in zip(kinds, (Direction.EGRESS, Direction.INGRESS), strict=True)
    )
    selecting = egress.keys() | ingress.keys()
    rules = replace(
        rules, policies=tuple(policy for policy in rules.policies if str(policy) in selecting)
    )
    senders = AddressClasses(
        rule for policy in ingress.values() for rule in policy.rules[Direction.INGRESS]
    )
    receivers = AddressClasses(
        rule for policy in egress.values() for rule in policy.rules[Direction.EGRESS]
    )
    found: list[Case] = []
    for sender in _candidates(cluster, source, destination, senders, family):
        for receiver in _candidates(cluster, destination, source, receivers, family):
            case = Case(sender, _with_names(cluster, sender, receiver), rules)
            for placed in _placed(_paired(case, source, destination)):
                found += _from_bridge(cluster, placed, senders)
            if len(found) > CASES_MAX:
                raise too_many
    if destination.service is not None:  # a Service may send a pod's connection back to that pod
        return found
    return [each for each in found if not _is_itself(each)] or found


def _with_names(cluster: Cluster, source: Candidate, destination: Candidate) -> Candidate:
    """Add the domain names that the source has resolved to the destination's address."""
    resolved = None if source.is_sample else cluster.resolved.get(source.end.address)
    if resolved is None or destination.is_sample:
        return destination
    end = replace(destination.end, names=resolved.get(destination.end.address, ()))
    return replace(destination, end=end, has_all_names=True)


def _is_itself(case: Case) -> bool:
    return case.source.end.pod is not None and case.source.end.pod == case.destination.end.pod


def _first_of(members: Iterable[tuple[Member, Hashable]]) -> list[Member]:
    found: dict[Hashable, Member] = {}
    for member, kind in members:
        found.setdefault(kind, member)
    return list(found.values())


def _candidates(
    cluster: Cluster, party: Party, other: Party, addresses: AddressClasses, family: Family
) -> Iterator[Candidate]:
    pod_range = cluster.pod_addresses(family)
    if party.domain:
        possible = addresses.outside(pod_range)
        for address in possible:
            end = End(address, names=(party.domain,))
            yield Candidate(party.name, end, is_sample=True, place=_place(address, possible))
    elif party.address:
        node_address = _node_address(cluster, party.node, family)
        end = End(party.address if party.families else node_address, node_address=node_address)
        yield Candidate(party.name, end, node=party.node, is_host=bool(party.node))
    members = [each for each in party.members if family in _possible(cluster, each, party, other)]
    for member in _representatives(cluster, members, other, addresses, family):
        name, pod = member.pod.key, None if member.host_network else member.pod
        node_address = _node_address(cluster, member.node, family) if pod is None else ""
        if known := node_address or preferred(member.pod.addresses, family):
            possible = [known]
        elif pod is None:
            listed = (of_family(each.addresses, family) for each in cluster.nodes.values())
            of_nodes = {each[0] for each in listed if each}
            possible = list({addresses.of(each): each for each in sorted(of_nodes)}.values())
            possible = possible or addresses.outside(pod_range)
        else:
            possible = addresses.within(pod_range)
        for address in possible:
            end = End(address, pod, node_address=address if pod is None else "")
            place = _place(address, possible)
            yield Candidate(name, end, member, member.node, pod is None, not known, place)


def _place(address: str, possible: Sequence[str], what: str = "an address") -> str:
    return f" (with {what} like {address})" if len(possible) > 1 else ""


def _representatives(
    cluster: Cluster,
    members: Sequence[Member],
    other: Party,
    addresses: AddressClasses,
    family: Family,
) -> list[Member]:
    """Return one member of each class, as seen from the other party."""
    classes = PodClasses(cluster.policies)
    hosts = {other.node, *(each.node for each in other.members if each.host_network)}
    nodes = {each.node for each in other.members}

    def kind(member: Member) -> Hashable:
        address = preferred(member.pod.addresses, family)
        if member.host_network:
            address = _node_address(cluster, member.node, family)
        return (
            classes.of(member.pod),
            member.host_network,
            addresses.of(address) if address else None,
            member.node if member.node in (nodes if member.host_network else hosts) else None,
            other.is_exact and member.pod.key == other.name,
        )

    return _first_of((each, kind(each)) for each in members)


def _node_address(cluster: Cluster, name: str, family: Family) -> str:
    node = cluster.nodes.get(name)
    return "" if node is None else preferred(node.addresses, family)


def _paired(case: Case, source: Party, destination: Party) -> Case:
    """If both ends are the same pod, treat them as two replicas, unless the user named that pod."""
    sender, receiver = case.source.end.pod, case.destination.end.pod
    if sender is None or receiver is None or sender.key != receiver.key:
        return case
    if source.is_exact or destination.is_exact:
        return case
    end = replace(case.destination.end, pod=replace(receiver, name=f"{receiver.name} (replica)"))
    return replace(case, destination=replace(case.destination, end=end), are_replicas=True)


def _placed(case: Case) -> Iterator[Case]:
    """For a pod and a host, yield a case for each possible placement: same or different Node."""
    source, destination = case.source, case.destination
    host, other = (source, destination) if source.is_host else (destination, source)
    if not host.is_host or other.end.pod is None:
        yield case
        return
    own = replace(host, end=replace(host.end, is_node=True))
    together = replace(case, **{"source" if host is source else "destination": own})
    if host.node and other.node:
        yield together if host.node == other.node else case
    else:
        yield replace(case, condition="on different Nodes")
        yield replace(together, condition="on the same Node")


def _from_bridge(cluster: Cluster, case: Case, addresses: AddressClasses) -> Iterator[Case]:
    """If a host connects to a pod on another Node, use its bridge's address as the source."""
    source, end = case.source, case.source.end
    if not source.is_host or end.is_node or case.destination.end.pod is None:
        yield case
        return
    family = Family.of(end.address)
    bridges = [each for each, node in cluster.aliases.items() if node == end.node_address]
    if end.address in cluster.aliases:
        bridges = [end.address]
    possible = of_family(bridges, family)[:1] or addresses.within(cluster.pod_addresses(family))
    for bridge in possible:
        place = source.place + _place(bridge, possible, "a bridge address")
        sender = replace(source, end=replace(end, address=bridge), place=place)
        rules = replace(case.rules, aliases={bridge: end.node_address})
        yield replace(case, source=sender, rules=rules)
