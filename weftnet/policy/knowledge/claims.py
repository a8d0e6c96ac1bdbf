"""The addresses that nodes have lately announced or withdrawn for their pods. Without I/O.

The API reports the same some seconds later, so a claim expires. Most claims are of pods that this
node does not watch. These are only kept, in case the API reports the pod after its node has.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from weftnet.policy.knowledge.pod_addresses import Claims, PodRef

#: Lifetime of a claim.
KEEP_S: Final = 180.0
#: Lifetime of a claim that is inferred or restored, and the API's time to catch up after an outage.
BRIEF_S: Final = 20.0
#: Most pods with claims, unless they are watched, and most claims of one pod or for one address.
_PODS_MAX: Final = 1 << 15
_EACH_MAX: Final = 64


class _Claim(msgspec.Struct, frozen=True, gc=False):
    ref: PodRef
    has: bool
    until: float
    is_event: bool


class ClaimStore:
    """The unexpired claims of all nodes."""

    def __init__(self) -> None:
        self._by_address: dict[str, tuple[_Claim, ...]] = {}
        #: Pod → the address of each of its claims.
        self._by_pod: dict[str, list[str]] = {}
        self._watched: set[str] = set()
        self._changed: set[str] = set()
        self._held_until = 0.0

    @property
    def has_changes(self) -> bool:
        """True if claims of watched pods have changed since :meth:`take_changes`."""
        return bool(self._changed)

    def put(
        self, address: str, ref: PodRef, until: float, *, has: bool, is_event: bool = False
    ) -> None:
        """Record that a pod has an address, or has left it; with ``is_event``, just now."""
        claims, new = self._by_address.get(address, ()), _Claim(ref, has, until, is_event)
        old = next((each for each in claims if each.ref == ref), None)
        if old is not None and old.has is has and not is_event:
            if until > old.until:
                new = _Claim(ref, has, until, old.is_event)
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
        """Return the pods that are said to have an address."""
        return [each.ref for each in self._by_address.get(address, ()) if each.has]

    def last_attached(self, address: str) -> str:
        """Return the key of the pod, watched or not, that has lately got an address; else ""."""
        claims = reversed(self._by_address.get(address, ()))
        return next((each.ref.pod for each in claims if each.has and each.is_event), "")

    def expire(self, now: float, *, api_is_down: bool) -> None:
        """Drop expired claims; those of watched pods stay while the API cannot replace them."""
        if api_is_down:
            self._held_until = now + BRIEF_S
        held = self._watched if now < self._held_until else ()
        claims = self._by_address.items()
        for address, claim in [
            (at, one) for at, each in claims for one in each if one.until <= now
        ]:
            if claim.ref.pod not in held:
                self._remove(address, claim)

    def take_changes(self, pods: Mapping[str, object | None]) -> dict[str, Claims]:
        """Return the changed claims of watched pods by address, given the API's changed pods."""
        changed, self._changed = self._changed, set()
        for key, pod in pods.items():
            if (key in self._watched) is (pod is None):
                self._watched ^= {key}
                changed.update(self._by_pod.get(key, ()))
        return {each: self._of_watched(each) for each in changed}

    def watched(self, *, has: bool) -> Iterator[tuple[str, PodRef]]:
        """Yield the announcements of watched pods, or their withdrawals."""
        keys = self._by_pod.keys() & self._watched
        for address in {address for key in keys for address in self._by_pod[key]}:
            claims = self._of_watched(address)
            yield from ((address, ref) for ref in claims if claims[ref] is has)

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
