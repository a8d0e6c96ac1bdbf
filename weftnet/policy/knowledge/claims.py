"""Stores what nodes have announced by gossip about the addresses of their pods. Sans-IO.

A *claim* says either that a pod has an address (an announcement), or that it has released the
address (a withdrawal). A pod is *watched* if this node follows it through the API server.

A claim about a watched pod is *persistent* for as long as the API shows something else for that
pod. A persistent claim does not expire, and the pod's node repeats it. Every other claim expires
after a while. It is kept until then because the API may report the pod later than the gossip does,
and because this node may begin to watch the pod.

Ref: docs/reference/policy.md#reused-addresses.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.policy.knowledge.pod_addresses import Claims, PodRef
from weftnet.policy.rules.objects import KnownPod

#: Lifetime of a claim that is not persistent.
KEEP_S: Final = 180.0
#: Lifetime of a claim that was restored from the last run, or that this node has only inferred.
BRIEF_S: Final = 20.0
#: If this many pods have claims, further claims are stored only for watched pods.
_PODS_MAX: Final = 1 << 15
#: Maximum number of claims about one pod, and about one address.
_EACH_MAX: Final = 64


class _Claim(msgspec.Struct, frozen=True, gc=False):
    ref: PodRef
    has: bool
    until: float
    is_event: bool
    is_guess: bool
    #: This announcement has replaced a withdrawal. Other nodes may have seen only the withdrawal.
    has_returned: bool


class ClaimStore:
    """The claims of all nodes."""

    def __init__(self) -> None:
        self._by_address: dict[str, tuple[_Claim, ...]] = {}
        #: Pod → the address of each of its claims.
        self._by_pod: dict[str, list[str]] = {}
        self._watched: dict[str, KnownPod] = {}
        self._changed: set[str] = set()

    @property
    def has_changes(self) -> bool:
        """True if claims of watched pods have changed since :meth:`take_changes`."""
        return bool(self._changed)

    def put(
        self,
        address: str,
        ref: PodRef,
        until: float,
        *,
        has: bool,
        is_event: bool = False,
        is_guess: bool = False,
    ) -> None:
        """Record that a pod has an address or has released it, in a claim that lasts ``until``.

        ``is_event`` means that this has just happened. ``is_guess`` means that no node has said so:
        this node has inferred the withdrawal from another announcement.
        """
        claims = self._by_address.get(address, ())
        old = next((each for each in claims if each.ref == ref), None)
        has_returned = has and old is not None and (old.has_returned or not old.has)
        new = _Claim(ref, has, until, is_event, is_guess, has_returned)
        if old is not None and old.has is has and not is_event:
            if until > old.until:
                new = replace(new, is_event=old.is_event)
                self._by_address[address] = tuple(new if each is old else each for each in claims)
            return
        if old is not None or len(claims) >= _EACH_MAX:
            self._remove(address, old or claims[0])
        if ref.pod in self._watched:
            self._changed.add(address)
        elif len(self._by_pod) >= _PODS_MAX:
            return
        if len(addresses := self._by_pod.get(ref.pod, [])) >= _EACH_MAX:
            oldest = (each for each in self._by_address[addresses[0]] if each.ref.pod == ref.pod)
            self._remove(addresses[0], next(oldest))
        self._by_address[address] = (*self._by_address.get(address, ()), new)
        self._by_pod.setdefault(ref.pod, []).append(address)

    def holders(self, address: str) -> list[PodRef]:
        """Return the pods that have an address according to the claims."""
        return [each.ref for each in self._by_address.get(address, ()) if each.has]

    def last_attached(self, address: str) -> str:
        """Return the key of the last pod, watched or not, that was just given an address; or ""."""
        claims = reversed(self._by_address.get(address, ()))
        return next((each.ref.pod for each in claims if each.has and each.is_event), "")

    def of_pod(self, pod: KnownPod) -> dict[str, bool]:
        """Map each claimed address of a pod to True if it is announced, False if withdrawn."""
        return {address: claim.has for address, claim in self._claims_of(pod)}

    def only_confirms(self, key: str, shown: Container[str]) -> bool:
        """Return whether all claims about the pod ``key`` just confirm the addresses ``shown``."""
        for address in self._by_pod.get(key, ()):
            if address not in shown:
                return False
            for each in self._by_address[address]:
                if each.ref.pod == key and (each.has_returned or not each.has):
                    return False
        return True

    def persistent(self, pod: KnownPod) -> dict[str, bool]:
        """Like :meth:`of_pod`, but return only the claims that the API cannot replace yet.

        If the API shows no address that the pod still has, these are all of the pod's claims.
        Otherwise they are the claims about those addresses in the API that were withdrawn, even if
        the pod has announced them again since.
        """
        claims, shown = dict(self._claims_of(pod)), pod.pod.addresses
        left = {at for at, each in claims.items() if not (each.has or each.is_guess)}
        is_outdated = left.issuperset(shown)
        return {
            address: each.has
            for address, each in claims.items()
            if is_outdated or (address in shown and (address in left or each.has_returned))
        }

    def _claims_of(self, pod: KnownPod) -> Iterator[tuple[str, _Claim]]:
        ref = PodRef(pod.pod.key, pod.uid)
        for address in self._by_pod.get(ref.pod, ()) if pod.has_network else ():
            yield from (
                (address, claim) for claim in self._by_address[address] if claim.ref.is_same(ref)
            )

    def expire(self, now: float) -> None:
        """Drop the claims whose time is over, unless they are persistent."""
        claims = self._by_address.items()
        over = [
            (address, claim)
            for address, of_address in claims
            for claim in of_address
            if claim.until <= now
        ]
        pods = filter(None, map(self._watched.get, {claim.ref.pod for _, claim in over}))
        kept = {
            id(claim)
            for pod in pods
            for persistent in [self.persistent(pod)]
            for address, claim in self._claims_of(pod)
            if address in persistent
        }
        for address, claim in over:
            if id(claim) not in kept:
                self._remove(address, claim)

    def take_changes(self, pods: Mapping[str, KnownPod | None]) -> dict[str, Claims]:
        """Apply the API's changed ``pods``; return watched pods' changed claims by address."""
        changed, self._changed = self._changed, set()
        for key, pod in pods.items():
            if (key in self._watched) is (pod is None):
                changed.update(self._by_pod.get(key, ()))
            if pod is None:
                self._watched.pop(key, None)
            else:
                self._watched[key] = pod
        return {each: self._of_watched(each) for each in changed}

    def watched(self, *, has: bool) -> Iterator[tuple[str, PodRef]]:
        """Yield address and pod for the announcements (``has``) or withdrawals of watched pods.

        An announcement that has replaced a withdrawal is yielded in both cases.
        """
        keys = self._by_pod.keys() & self._watched.keys()
        for address in {address for key in keys for address in self._by_pod[key]}:
            for each in self._by_address[address]:
                if each.ref.pod in keys and (each.has is has or each.has_returned):
                    yield address, each.ref

    def _of_watched(self, address: str) -> Claims:
        claims = self._by_address.get(address, ())
        return {each.ref: each.has for each in claims if each.ref.pod in self._watched}

    def _remove(self, address: str, claim: _Claim) -> None:
        if others := tuple(each for each in self._by_address.pop(address) if each is not claim):
            self._by_address[address] = others
        key = claim.ref.pod
        self._by_pod[key].remove(address)
        if not self._by_pod[key]:
            del self._by_pod[key]
        if key in self._watched:
            self._changed.add(address)
