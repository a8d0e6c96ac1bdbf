"""Computes the nftables tables from the changes in the cluster, one *round* at a time. Sans-IO.

    changes ─▶ pod addresses ─▶ pod index ─▶ compiler ─▶ tables

The policy service runs a round after each batch of changes, and then installs the tables. If only
pods on other nodes have changed, the round merely adds and deletes elements of address sets. The
compiler runs only if policies, namespaces, hosts or this host's pods have changed.

A round that raises an exception may have applied only some of its changes. The next round then
recomputes everything, because a lost change could let a denied packet pass.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.policy.domains.sets import DomainSets
from weftnet.policy.kernel.compiler import Compiler
from weftnet.policy.kernel.layout import Tables
from weftnet.policy.kernel.pod_index import PodIndex
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.knowledge.api_cache import ApiChanges
from weftnet.policy.knowledge.pod_addresses import Attached, Claims, Move, PodAddresses, PodRef
from weftnet.policy.rules.addresses import Range, is_within, number_of
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Node, Pod, Policy
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.objects import KnownPod


class HostState(msgspec.Struct, frozen=True):
    """The inputs of a round that do not come from the API. They are complete, not just changes.

    ``aliases`` maps each host's address in the pod network to the address of its Node. ``filtered``
    are the address families whose bridged packets traverse the packet filter. ``refused`` has the
    kernel's error for each policy that it has refused. For the ranges, see :class:`Rules`.
    """

    attached: tuple[Attached, ...] = ()
    aliases: Mapping[str, str] = {}
    node_addresses: tuple[str, ...] = ()
    filtered: tuple[Family, ...] = tuple(Family)
    refused: Mapping[str, str] = {}
    pod_ranges: tuple[Range, ...] = ()
    only_pods: tuple[Range, ...] = ()


class Rounds:
    """Runs the rounds, and holds the state that the last round has computed.

    Only one thread at a time runs a round. Other threads may read meanwhile, but they can see a
    half-updated state unless they hold ``lock``.
    """

    def __init__(self, modes: Modes, domains: DomainSets | None = None) -> None:
        self.lock = threading.Lock()
        self._addresses = PodAddresses()
        self._index = PodIndex()
        self.compiler = Compiler(self._index, domains)
        self._policies: dict[str, Policy] = {}
        self._nodes: dict[str, Node] = {}
        self._host = HostState()
        #: The aliases in ``_host``, without those whose address now belongs to a container.
        self._aliases: Mapping[str, str] = {}
        #: The policies as they were written.
        self.written = Rules((), {}, modes=modes)
        #: The policies as they are enforced: one that cannot be installed allows nothing.
        self.rules = self.written
        self.tables = Tables()
        self.has_run = False
        #: True while some of the pods that the policies select may not be known yet.
        self.is_partial = False
        #: The addresses whose pods have changed in the last round. None means that the decision
        #: about any connection may have changed.
        self.changed: frozenset[str] | None = None
        #: The inputs of the round that is running, or of the last round if that has raised.
        self._unfinished: tuple[ApiChanges, Mapping[str, Claims]] | None = None

    def run(self, api: ApiChanges, announced: Mapping[str, Claims], host: HostState) -> Tables:
        """Apply the changes, and return the tables.

        If only the elements of sets that are updated in place (``LiveSet``) have changed, the
        result is the same object as before.
        """
        with self.lock:
            if (failed := self._unfinished) is not None:
                api, announced = self._start_over(failed, api, announced)
            self._unfinished = api, announced
            local, known = self.local, self._index.pods
            found = self._addresses.change(api.pods, announced, host.attached)
            pods = {key: pod for key, pod in found.items() if known.get(key) != pod}
            versions = (
                version for key, pod in pods.items() for version in (known.get(key), pod) if version
            )
            addresses = frozenset(address for version in versions for address in version.addresses)
            self._index.change(pods, api.namespaces)
            if failed or host != self._host or not host.aliases.keys().isdisjoint(addresses):
                self._update_aliases(host)
            are_new = self._update_rules(api, host) or failed is not None
            is_same = not are_new and replace(host, attached=self._host.attached) == self._host
            self._host = host
            self.changed = addresses if is_same and api.is_partial == self.is_partial else None
            self.is_partial = api.is_partial
            if not is_same or self.local is not local or any(each.key in pods for each in local):
                self._compile()
            self.compiler.domains.update()
            self.has_run, self._unfinished = True, None
            return self.tables

    def _start_over(
        self,
        failed: tuple[ApiChanges, Mapping[str, Claims]],
        api: ApiChanges,
        announced: Mapping[str, Claims],
    ) -> tuple[ApiChanges, Mapping[str, Claims]]:
        """Discard the computed state. Return all inputs so far in the form of changes."""
        addresses, index, (lost, lost_claims) = self._addresses, self._index, failed
        self._addresses, self._index = PodAddresses(), PodIndex()
        self._addresses.moves = addresses.moves
        self.compiler = Compiler(self._index, self.compiler.domains)
        whole = replace(
            api,
            pods={**addresses.known, **lost.pods, **api.pods},
            namespaces={**index.namespaces, **lost.namespaces, **api.namespaces},
            policies={**self._policies, **lost.policies, **api.policies},
            nodes={**lost.nodes, **api.nodes},
        )
        return whole, {**addresses.announced, **lost_claims, **announced}

    def _update_aliases(self, host: HostState) -> None:
        """Update ``_aliases``. Leave out any alias that has since been given to a container."""
        here = {address for interface in host.attached for address in interface.addresses}
        aliases = {
            at: node
            for at, node in host.aliases.items()
            if not (at in here or self.pod_at(at) or is_within(number_of(at), host.only_pods))
        }
        if aliases != self._aliases:
            self._aliases = aliases

    def _update_rules(self, api: ApiChanges, host: HostState) -> bool:
        before = self.written
        _apply(self._policies, api.policies)
        _apply(self._nodes, api.nodes)
        if api.policies or api.nodes:
            policies = Rules.of(self._policies.values(), {}, nodes=self._nodes.values()).policies
            self.written = replace(self.written, policies=policies)
        if api.namespaces or self._aliases is not before.aliases:
            self.written = replace(
                self.written, namespaces=self._index.namespaces, aliases=self._aliases
            )
        if (host.pod_ranges, host.only_pods) != (before.pod_ranges, before.only_pods):
            self.written = replace(
                self.written, pod_ranges=host.pod_ranges, only_pods=host.only_pods
            )
        return self.written is not before

    def _compile(self) -> None:
        host, rules, before = self._host, self.written, self.compiler.closed
        self.tables = self.compiler.compile(
            rules,
            self.local,
            filtered=host.filtered,
            node_addresses=host.node_addresses,
            refused=host.refused,
        )
        if closed := self.compiler.closed:
            policies = tuple(closed.get(str(each), each) for each in rules.policies)
            rules = replace(rules, policies=policies)
        if closed != before:
            self.changed = None
        self.rules = rules

    @property
    def local(self) -> tuple[LocalPod, ...]:
        """The pods of this host."""
        return self._addresses.local

    @property
    def node_addresses(self) -> tuple[str, ...]:
        """The address of this host's Node in each family; empty until they are known."""
        return self._host.node_addresses

    def pods(self) -> dict[str, Pod]:
        """Return all pods that have a network of their own, with their current addresses."""
        return self._index.pods.copy()

    def unknown(self) -> list[LocalPod]:
        """List the pods of this host that the API does not show."""
        return [each for each in self.local if each.key not in self._index.pods]

    def lacks_addresses(self) -> bool:
        """Return whether a known pod has no known address."""
        return not all(pod.addresses for pod in self.pods().values())

    def known_pods(self) -> dict[str, KnownPod]:
        """Return all pods as the API shows them."""
        return self._addresses.known.copy()

    def nodes(self) -> dict[str, Node]:
        """Return the Nodes by name. The result is empty unless a policy selects Nodes."""
        return self._nodes.copy()

    def pod(self, key: str) -> Pod | None:
        """Return a pod with its current addresses."""
        return self._index.pods.get(key)

    def pod_at(self, address: str) -> Pod | None:
        """Return the pod that has an address."""
        return self._index.pods.get(self._addresses.owner(address))

    def holder(self, address: str) -> PodRef | None:
        """Return name and UID of the pod that has an address."""
        return self._addresses.holder(address)

    def take_moves(self) -> list[Move]:
        """Return the addresses whose pod has changed since the last call."""
        moves, self._addresses.moves = self._addresses.moves, []
        return moves

    def pod_on(self, port_name: str) -> Pod | None:
        """Return the pod of this host behind a port of the bridge."""
        keys = (each.key for each in self.local if port_name in each.ports)
        return self._index.pods.get(next(keys, ""))


def _apply[T](items: dict[str, T], changes: Mapping[str, T | None]) -> None:
    for key, each in changes.items():
        if each is None:
            items.pop(key, None)
        else:
            items[key] = each
