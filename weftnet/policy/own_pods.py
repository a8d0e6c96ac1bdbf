"""Publishes the addresses of this node's pods where the API server is late or wrong about them.

A pod's node knows first when the pod gets or loses an address. It announces such a fact by gossip,
as a *claim* (:mod:`weftnet.policy.knowledge.claims`), and repeats the claim for as long as the API
server shows something else. This module also collects the addresses for this Node's *record*,
from which other nodes learn which addresses are not pods' addresses
(:mod:`weftnet.policy.knowledge.node_records`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import anyio

from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.policy.knowledge.api_cache import ApiCache, ApiChanges
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.node_records import OwnAddresses
from weftnet.policy.knowledge.pod_addresses import Attached, Claims
from weftnet.policy.knowledge.scopes import has_range_rule, unbound_ports
from weftnet.policy.rounds import Rounds

_CORRECT_PAUSE_S: Final = 0.2
#: The interval at which claims are repeated while the API server contradicts them.
_REPEAT_S: Final = 60.0
#: After a change of the mesh, claims are repeated after this delay instead. It leaves time for the
#: routes to be computed, and grows with the number of peers.
_JOINED_S: Final = 2.0
_JOINED_S_PER_PEER: Final = 0.01
#: How long the API server may lack a local pod before the node warns. Within this time the server
#: normally shows a new pod, and the kubelet detaches a deleted pod.
_UNKNOWN_S: Final = scaled(60.0)


class OwnPods:
    """Announces this node's pods, corrects the API's view of them, and lists their addresses."""

    def __init__(
        self,
        cache: ApiCache,
        rounds: Rounds,
        channel: PodChannel,
        is_in_range: Callable[[str], bool],
    ) -> None:
        self._cache = cache
        self._rounds = rounds
        self._channel = channel
        self._is_in_range = is_in_range
        self._attached: tuple[Attached, ...] = ()
        #: The policies that have a rule which lets all pods pass.
        self._with_range_rule: set[str] = set()
        #: Policy → the named ports to which it allows egress, whichever pod has such a port.
        self._unbound_ports: dict[str, set[str]] = {}
        #: Emitted when :meth:`addresses` may have changed.
        self.changed = Signal[[]]()
        self._corrections = Reconciler(
            "announce the addresses of its pods", self._correct, debounce_s=_CORRECT_PAUSE_S
        )
        self.changed.connect(self._corrections.request)
        self._mesh_changed = Trigger()
        self._peers = 0
        #: Key of a local pod that the API does not show → the time since which it is isolated.
        self._unknown_since: dict[str, float] = {}

    def set_attached(self, attached: tuple[Attached, ...]) -> None:
        """Set the interfaces of this host's containers, and announce the pods among them."""
        self._attached = attached
        self._channel.set_pods(attached, self._cache.is_deleted)
        self.changed.emit()

    def mesh_changed(self, peers: int) -> None:
        """Schedule a repetition of the claims, because a newly reachable node may lack them."""
        self._peers = peers
        self._mesh_changed.set()

    def after_round(self, api: ApiChanges, claims: Mapping[str, Claims]) -> None:
        """Update this object from the changes that the policy service has just applied."""
        for key, policy in api.policies.items():
            self._with_range_rule.discard(key)
            self._unbound_ports.pop(key, None)
            if policy is not None and has_range_rule(policy):
                self._with_range_rule.add(key)
            if policy is not None and (names := unbound_ports(policy)):
                self._unbound_ports[key] = names
        now, enforces = anyio.current_time(), self._rounds.tables.enforces
        self._unknown_since = {
            each.key: self._unknown_since.get(each.key, now)
            for each in self._rounds.unknown()
            if any(map(enforces, each.ports))
        }
        own, changed = self._cache.own, self._rounds.changed
        if (
            api.has_own
            or changed is None
            or any(pod.pod in own for of_address in claims.values() for pod in of_address)
            # another pod has got or released an address that the API shows for a local pod
            or any(not changed.isdisjoint(each.pod.addresses) for each in own.values())
        ):
            self.changed.emit()

    def long_unknown(self) -> list[str]:
        """List the local pods that the API has lacked for _UNKNOWN_S, and that are thus isolated.

        The list is empty while the watches of the API server have a problem.
        """
        now, since = anyio.current_time(), self._unknown_since.items()
        keys = {key.partition("@")[0] for key, at in since if now - at >= _UNKNOWN_S}
        return sorted(keys) if keys and not self._cache.problem() else []

    @property
    def is_range_used(self) -> bool:
        """True if any policy has a rule for all pods, which matches them by address range."""
        return bool(self._with_range_rule)

    def addresses(self) -> OwnAddresses | None:
        """Return the addresses and ports for this Node's record; None before the first round."""
        if not self._rounds.has_run:
            return None
        own = self._cache.own
        # only the API knows the pods that Weave Net or another plugin has attached
        pods = {at for pod in filter(None, map(self._rounds.pod, own)) for at in pod.addresses}
        others: set[str] = set()
        for each in self._attached:
            (pods if each.pod else others).update(each.addresses)
        names = {name for of_policy in self._unbound_ports.values() for name in of_policy}
        ports = {
            (port.name, known.pod.namespace)
            for known in own.values()
            for port in known.pod.ports
            if known.has_network and port.name in names
        }
        return OwnAddresses(pods, others, ports)

    async def run(self) -> None:
        """Announce corrections of what the API shows for this Node's pods, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "repeat the addresses of its pods", self._repeat)
            await self._corrections.run()

    async def _correct(self) -> None:
        self._channel.correct(self._cache.own.values(), self._is_in_range)

    async def _repeat(self) -> None:
        while True:
            pause_s = _JOINED_S + _JOINED_S_PER_PEER * self._peers
            await self._mesh_changed.wait(_REPEAT_S, debounce_s=pause_s)
            self._channel.correct(self._cache.own.values(), self._is_in_range, repeat=True)
