"""This module decides when a peer seeds the IPAM ring or takes over removed peers' addresses.

It is Sans-IO. :meth:`Planner.next_step` returns the next step. :mod:`weftnet.kube_api.reconciler`
executes the step, reads the ConfigMap again, and repeats until no step is left. Therefore a missed
event or a half-finished step does no harm. A peer is *gone* if it no longer belongs to any Node
(:mod:`weftnet.kube_api.members`). The *seed* is the peer that the ConfigMap names as having the
ring, or as about to initialise it.

Ref: docs/design/cluster.md#seeding-the-ring, #removed-nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from weftnet.base.timer_scale import scaled
from weftnet.kube_api.members import Members
from weftnet.kube_api.peer_list import Member, PeerList, RingRecord
from weftnet.kube_api.ring_choice import LocalRing, RingChoice

GONE_S: Final = scaled(30.0)
#: How long to wait for a ring that a peer may have whose Node lacks our annotations.
UNKNOWN_S: Final = 180.0
#: Maximum number of Nodes for which all peers stay listed in the ConfigMap. Weave Net needs
#: that list after a rollback.
LISTED_MAX: Final = 100


class LocalPeer(LocalRing, Protocol):
    """This host's peer, and its view of the ring."""

    @property
    def mtu(self) -> int:
        """The MTU of this host's bridge; 0 while it is unknown."""

    def has_key(self) -> bool:
        """Return whether this peer has a host key."""

    def has_ring(self) -> bool:
        """Return whether this peer has an IPAM ring."""


class Write(msgspec.Struct, frozen=True):
    """The step to write the ConfigMap, unless another node has written since."""

    content: PeerList


class SeedRing(msgspec.Struct, frozen=True):
    """The step to initialise the ring."""


class TakeOver(msgspec.Struct, frozen=True):
    """The step to take over a removed peer's addresses. Call :meth:`Planner.taken` afterwards."""

    member: Member


Step = Write | SeedRing | TakeOver


class Planner:
    """The decisions of one peer about its cluster.

    ``may_seed`` is false if the user has configured how the ring is initialised.
    """

    def __init__(self, members: Members, local: LocalPeer, *, may_seed: bool = True) -> None:
        self._members = members
        self._peer = members.peer
        self._local = local
        self._may_seed = may_seed
        self.rings = RingChoice(members, local)
        #: Maps each gone peer to the earliest time at which its addresses may be taken over.
        self._due: dict[str, float] = {}
        self._unknown_since: float | None = None
        #: True once this process has proposed itself as the seed.
        self._is_chosen = False

    def next_step(self, now: float) -> Step | None:
        """Return the next step; None if nothing is to be done now."""
        members, listed = self._members, self._members.listed
        if members.node not in members.nodes:
            return None  # a list that lacks our own Node cannot be trusted
        self._due = {peer: self._due.get(peer, now + GONE_S) for peer in members.gone}
        if not self._local.has_ring():
            return self._seeding(now)
        if self.rings.is_foreign():
            return None  # this peer must give up its ring, so changes to that ring would be lost
        if (record := self.rings.new_record()) is not None:
            return self._write(replace(listed, seed=self._peer, ring=record))
        # Name a seed, or a node that lacks the ring might seed a second one.
        if members.seed is None:
            return self._write(replace(listed, seed=self._peer))
        own = self._own_entry()
        is_needed = (
            self._peer in listed.entries
            or len(members.nodes) <= LISTED_MAX
            or 0 < own.mtu < listed.lowest_mtu
        )
        if is_needed and listed.entries.get(self._peer) != own:
            return self._write(listed)
        return self._removal(now)

    def is_exclusive(self, step: Step | None) -> bool:
        """Return whether the ConfigMap assigns a step to this peer, so that all others wait.

        A take-over that the ConfigMap does not assign needs the Kubernetes Lease ``weft-ring``.
        """
        if isinstance(step, TakeOver):
            return self._members.listed.locks.get(step.member.peer) == self._peer
        return isinstance(step, SeedRing)

    def _seeding(self, now: float) -> Step | None:
        members, seed = self._members, self._members.seed
        if not self._may_seed or members.with_ring or (seed and seed.peer != self._peer):
            self._unknown_since = None
            return None
        if not (seed and self._is_chosen) and self._may_have_ring(now):
            return None
        is_recorded = members.listed.ring.name == self._peer
        if seed is not None and seed.uid == self._own_entry().uid and is_recorded:
            return SeedRing()
        self._is_chosen = True
        return self._write(replace(members.listed, seed=self._peer, ring=RingRecord(self._peer)))

    def _may_have_ring(self, now: float) -> bool:
        """Return whether another peer may have a ring, although no Node shows one."""
        members = self._members
        for peer, member in members.gone.items():
            if now < self._due[peer] and member.node != members.node:
                return True  # its Node may be about to register again
        legacy = list(members.legacy_entries())
        if not legacy and not members.is_mixed:
            return False
        if self._unknown_since is None:
            self._unknown_since = now
        # An entry without a UID is Weave Net's, which elects a ring by itself; keep waiting for it.
        return now - self._unknown_since < UNKNOWN_S or any(
            not each.uid or not self._local.reaches(each.peer) for each in legacy
        )

    def _removal(self, now: float) -> Step | None:
        members, listed = self._members, self._members.listed
        due = [peer for peer, at in self._due.items() if at <= now]
        due = [peer for peer in due if not self._local.reaches(peer)]
        kept = {
            peer: by for peer, by in listed.locks.items() if by != self._peer or peer in self._due
        }
        if kept != listed.locks:  # a peer that we were removing has returned
            return self._write(replace(listed, locks=kept))
        owners = self._local.owners() if due else frozenset()
        has_majority = self._reaches_most(owners)
        for peer in due:
            remover = listed.locks.get(peer, "")
            if peer not in listed.entries:
                if peer not in owners:
                    members.forget(peer)
                elif has_majority:
                    return TakeOver(members.gone[peer])
            elif remover == self._peer:
                return TakeOver(members.gone[peer])
            elif remover not in listed.entries or remover in members.gone:
                locks = {**listed.locks, peer: self._peer}
                return self._write(replace(listed, locks=locks))
            self._due[peer] = now + GONE_S
        return None

    def _reaches_most(self, owners: frozenset[str]) -> bool:
        """Return whether this peer reaches a majority of the ring's owners whose Nodes are up.

        Without this condition, both sides of a partition would take over the same addresses, one
        after the other.
        """
        up = [peer for peer in owners if (node := self._members.node_of(peer)) and not node.is_down]
        own = self._peer in owners
        return not up or 2 * (sum(map(self._local.reaches, up)) + own) > len(up) + own

    def taken(self, peer: str) -> Write | None:
        """Forget a peer whose addresses were taken over; return the step that deletes its entry."""
        listed = self._members.listed
        self._members.forget(peer)
        if peer not in listed.entries or self._members.node not in self._members.nodes:
            return None
        entries = {name: each for name, each in listed.entries.items() if name != peer}
        locks = dict(pair for pair in listed.locks.items() if peer not in pair)
        return self._write(replace(listed, entries=entries, locks=locks))

    def _own_entry(self) -> Member:
        members = self._members
        listed = members.listed.entries.get(self._peer)
        mtu = self._local.mtu or (listed.mtu if listed else 0)
        uid = members.nodes[members.node].uid
        return Member(self._peer, members.node, uid, mtu, self._local.has_key())

    def _write(self, content: PeerList) -> Write:
        """Return the step that writes ``content`` with this peer's entry added.

        In a large cluster, also drop the entries that Weave Net does not need.
        """
        entries: Mapping[str, Member] = {**content.entries, self._peer: self._own_entry()}
        if len(self._members.nodes) > LISTED_MAX:
            narrowest = min(entries.values(), key=lambda each: (not each.mtu, each.mtu))
            needed = {self._peer, content.seed, narrowest.peer, *content.locks.values()}
            entries = {
                peer: each
                for peer, each in entries.items()
                if peer in needed or not self._members.is_annotated(each)
            }
        return Write(replace(content, entries=entries))
