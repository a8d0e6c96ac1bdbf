"""The gossip channel on which nodes announce and withdraw the addresses of their pods.

The API server shows a pod's address only seconds after the pod has got it, and keeps showing it
after the pod has released it. Policies must follow faster, so each node broadcasts these changes.
Such a statement about one pod and one address is a *claim*. This module sends the claims for local
pods, and passes all claims to :mod:`weftnet.policy.knowledge.claims`. It also keeps the hosts'
addresses in the pod network, their *aliases*, because a new pod's claim overrides an alias.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, Protocol

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.gossip import Blobs, GossipData
from weftnet.mesh.interface import Mesh
from weftnet.policy.knowledge.aliases import Aliases, Host
from weftnet.policy.knowledge.announcements import (
    CHANNEL,
    Kind,
    decode,
    decode_confirmation,
    encode,
)
from weftnet.policy.knowledge.claims import BRIEF_S, KEEP_S, ClaimStore
from weftnet.policy.knowledge.confirmations import Confirmations
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.rules.objects import KnownPod

log = logging.getLogger(__name__)

#: Maximum number of recent withdrawals that are sent to a new neighbour.
_WITHDRAWN_MAX: Final = 256
#: An address, a pod, and whether the pod has the address.
_Fact = tuple[str, PodRef, bool]


class Listener(Protocol):
    """The callbacks by which the channel notifies and queries the policy service."""

    def on_knowledge(self) -> None:
        """Handle changed aliases, or changed claims of watched pods."""

    def on_claim(self, address: str, pod: PodRef, *, has: bool) -> None:
        """Handle the announcement that a pod has just been given an address, or has released it."""

    def holder(self, address: str) -> PodRef | None:
        """Return the watched pod that has an address."""


class PodChannel:
    """Sends and receives announcements, and keeps ``claims`` and ``aliases`` up to date."""

    def __init__(self, mesh: Mesh, listener: Listener) -> None:
        self._mesh = mesh
        self._listener = listener
        self.claims = ClaimStore()
        self.aliases = Aliases()
        self._own: tuple[Attached, ...] | None = None
        #: Key of a local pod → each of its addresses → the pod UID under which it was attached.
        self._addresses: dict[str, dict[str, str]] = {}
        #: The addresses of containers without a pod's name, such as Weave Net's pods.
        self._unnamed: set[str] = set()
        self._persistent: list[bytes] = []
        self._withdrawn: deque[tuple[float, Attached]] = deque(maxlen=_WITHDRAWN_MAX)
        self._gossip = mesh.channel(CHANNEL, self)
        self.confirmations = Confirmations(self._gossip)

    def set_pods(self, attached: Sequence[Attached], is_deleted: Callable[[PodRef], bool]) -> None:
        """Set the containers of this host, and announce which pods have come and gone.

        ``is_deleted`` returns whether the API no longer has a pod. If such a pod is detached,
        another pod may have taken its address long ago. Its withdrawal is therefore sent as
        ``Kind.STATE``, not as an event that has just happened.
        """
        kind = Kind.STATE if self._own is None else Kind.EVENT
        before, self._own = self._own or (), tuple(each for each in attached if each.pod)
        self._unnamed = {
            address
            for interface in attached
            if not interface.pod
            for address in interface.addresses
        }
        holders = {address: interface for interface in self._own for address in interface.addresses}
        self._addresses = {}
        for address, each in holders.items():
            self._addresses.setdefault(each.pod, {})[address] = each.uid
        now, messages = self._mesh.now(), []
        for each in _without(before, self._own):
            self._withdrawn.append((now + KEEP_S, each))
            messages += encode(
                (), withdrawn=[each], kind=Kind.STATE if is_deleted(each.ref) else kind
            )
        self._publish(messages + encode(_without(self._own, before), kind=kind))

    def correct(
        self, pods: Iterable[KnownPod], is_in_range: Callable[[str], bool], *, repeat: bool = False
    ) -> None:
        """Broadcast claims for local ``pods`` whose addresses the API or the gossip has wrong.

        With ``repeat``, also broadcast the *persistent* claims again, since some nodes may have
        missed them. These are the claims that must stay in force because the API contradicts them.
        """
        if self._own is None:
            return
        wrong: list[_Fact] = []
        persistent: list[_Fact] = []
        for pod in (each for each in pods if each.has_network):
            key, shown = pod.pod.key, pod.pod.addresses
            attached = self._addresses.get(key, {})
            is_shown = attached == dict.fromkeys(shown, pod.uid)
            if is_shown and self.claims.only_confirms(key, shown):
                continue
            ref = PodRef(key, pod.uid)
            has = {each for each, uid in attached.items() if PodRef(key, uid).is_same(ref)}
            said = dict.fromkeys(filter(is_in_range, shown), True) | self.claims.of_pod(pod)
            wrong += (
                (address, ref, address in has)
                for address in (has | said.keys()) - self._unnamed
                if said.get(address, address in shown) != (address in has)
            )
            # the pod's status shows only its first interface, so keep claiming the other addresses
            kept = self.claims.persistent(pod) | dict.fromkeys(has.difference(shown), True)
            persistent += (
                (address, ref, address in has) for address in kept.keys() - self._unnamed
            )
        self._persistent = _encoded(dict.fromkeys((*persistent, *wrong)))
        self._publish(self._persistent if repeat else _encoded(wrong))

    def _publish(self, messages: list[bytes]) -> None:
        now = self._mesh.now()
        if messages:
            self._gossip.broadcast(Blobs(tuple(messages)))
        for message in messages:
            self._receive(message, now)

    def restore(self, saved: ClusterSnapshot) -> None:
        """Restore the claims and aliases that an earlier process has saved."""
        for claims, has in ((saved.withdrawn, False), (saved.announced.items(), True)):
            for address, pod in claims:
                self.claims.put(address, pod, self._mesh.now() + BRIEF_S, has=has)
        self.aliases.restore(saved.hosts)

    def set_host(self, host: Host) -> None:
        """Set this host's addresses."""
        self.aliases.set_own(host)
        self._notify()

    def expire(self) -> None:
        """Drop expired claims."""
        self.claims.expire(self._mesh.now())
        self._notify()

    def _notify(self) -> None:
        if self.claims.has_changes or self.aliases.has_changes:
            self._listener.on_knowledge()

    def _receive(self, data: bytes, now: float, source: PeerName | None = None) -> None:
        try:
            found = decode(data)
        except RemoteProtocolError as err:
            log.debug("announcement not decoded", extra=kv(peer=source, err=str(err)))
            return
        if found is None:
            return
        for address, pod, has in found.claims():
            self._claim(address, pod, now, has=has, is_event=found.kind == Kind.EVENT)
        self._notify()

    def _claim(self, address: str, pod: PodRef, now: float, *, has: bool, is_event: bool) -> None:
        holder = self._listener.holder(address)
        rivals = [
            each
            for each in (holder, *self.claims.holders(address))
            if each and not each.is_same(pod)
        ]
        if has and is_event:
            # The address was free a moment ago. If other pods still seem to have it, their
            # withdrawals were lost or never sent.
            self.aliases.discard(address)
            for each in rivals:
                # If a pod of the same name moves to another node with its address, the two nodes'
                # messages may arrive out of order. The withdrawal is then only a guess.
                is_guess = each.pod == pod.pod
                until = now + (BRIEF_S if is_guess else KEEP_S)
                self.claims.put(address, each, until, has=False, is_guess=is_guess)
                self._listener.on_claim(address, each, has=False)
            self._listener.on_claim(address, pod, has=True)
        elif not (has or rivals) and (is_event or holder):
            self._listener.on_claim(address, pod, has=False)
        self.claims.put(address, pod, now + KEEP_S, has=has, is_event=is_event)

    # --- from the mesh (Gossiper and PartGossiper) -----------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Handle a confirmation."""
        if (number := decode_confirmation(data)) is not None:
            self.confirmations.on_confirmation(source, number)

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        """Merge an announcement, and forward it even if it cannot be read."""
        self._receive(data, now, source)
        return Blobs((data,))

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        """Merge the pods of a new neighbour."""
        self._receive(data, now)
        return None

    def complete(self) -> GossipData | None:
        """Return this host's pods, for a new neighbour that may have missed some."""
        own, now = self._own or (), self._mesh.now()
        gone = _without((each for until, each in self._withdrawn if now < until), own)
        messages = (*self._persistent, *encode(own, withdrawn=gone))
        return Blobs(messages) if messages else None

    def next_part(self, _rng: random.Random) -> GossipData | None:
        """Return None: the API and :meth:`correct` repair losses without periodic gossip."""
        return None


def _encoded(facts: Collection[_Fact]) -> list[bytes]:
    pods, withdrawn = (
        [Attached("", (address,), ref.pod, ref.uid) for address, ref, has in facts if has is kind]
        for kind in (True, False)
    )
    return encode(pods, withdrawn=withdrawn)


def _without(pods: Iterable[Attached], others: Iterable[Attached]) -> list[Attached]:
    """Return ``pods`` with only those addresses that the same pod does not have in ``others``."""
    others = set(others)
    pods = [each for each in pods if each not in others]
    keys = {each.pod for each in pods}
    known = {(pod.ref, address) for pod in others if pod.pod in keys for address in pod.addresses}
    return [
        Attached(pod.port, left, pod.pod, pod.uid)
        for pod in pods
        if (left := tuple(address for address in pod.addresses if (pod.ref, address) not in known))
    ]
