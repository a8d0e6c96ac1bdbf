"""Determines which pod has which IP address. Sans-IO.

The API server reports a pod's addresses seconds late, and keeps showing them after the pod has
ended. So this module combines the API with this node's own records and with the gossip of other
nodes. An address belongs to the first of these that exists:

1. The pod that this node has attached with that address.
2. A pod that its node has announced with that address, and that the API shows without any address.
3. A running pod that the API shows with that address, unless its node has withdrawn the address.
   If there are several, the newest has it.
4. Any other pod that its node has announced with that address, such as a pod with a new sandbox.

In 2 and 4, the API must know the announced pod by its UID. Labels always come from the API. If the
API knows only an older pod of the same name, the new pod's labels count as unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.objects import KnownPod


class PodRef(msgspec.Struct, frozen=True, gc=False):
    """A pod's key and UID."""

    pod: str
    uid: str

    def is_same(self, other: PodRef) -> bool:
        """Return whether both may refer to the same pod. Some runtimes pass no UID."""
        return self.pod == other.pod and (self.uid == other.uid or not (self.uid and other.uid))


#: The *claims* about one address, which nodes have sent by gossip, oldest first. The value is True
#: if the pod has the address, and False if it has released the address.
Claims = Mapping[PodRef, bool]
#: An address, and its pods before and after a change.
Move = tuple[str, PodRef | None, PodRef | None]


class Attached(msgspec.Struct, frozen=True):
    """An interface of this host's containers.

    ``pod`` is the key of its pod and ``uid`` the pod's UID, both "" if the runtime did not pass
    them. ``port`` is the host's end of the interface.
    """

    port: str
    addresses: tuple[str, ...]
    pod: str = ""
    uid: str = ""

    @property
    def ref(self) -> PodRef:
        """The interface's pod."""
        return PodRef(self.pod, self.uid)


class PodAddresses:
    """The assignment of addresses to pods. An update touches only the pods that it concerns."""

    def __init__(self) -> None:
        #: All pods as the API shows them.
        self.known: dict[str, KnownPod] = {}
        #: Address → the pods for which the API shows it.
        self._shown: dict[str, tuple[str, ...]] = {}
        #: The claims that other nodes have announced, by address.
        self.announced: dict[str, Claims] = {}
        self._own: dict[str, PodRef] = {}
        #: Pod → the addresses that were announced or attached under its name.
        self._claimed: dict[str, set[str]] = {}
        self._attached: tuple[Attached, ...] = ()
        #: The addresses of this host's interfaces.
        self._local_addresses: frozenset[str] = frozenset()
        #: The pods of this host. The tuple stays the same object for as long as they do not change.
        self.local: tuple[LocalPod, ...] = ()
        #: Each local pod with its interfaces. An unchanged pod is reused from here.
        self._joined: dict[str, tuple[list[Attached], LocalPod]] = {}
        #: The addresses whose pod has changed. They accumulate until the caller takes them.
        self.moves: list[Move] = []

    def change(
        self,
        known: Mapping[str, KnownPod | None],
        announced: Mapping[str, Claims],
        attached: tuple[Attached, ...],
    ) -> dict[str, Pod | None]:
        """Apply changes; return the pods that may have changed, with their current addresses.

        ``known`` has the changed pods from the API, with None for a deleted pod. ``announced`` has
        the changed claims by address. ``attached`` has all interfaces, not only the changed ones.
        In the result, None stands for a pod that is deleted, has ended or is on the host's network.
        """
        is_attached = attached != self._attached
        own = _own_changes(self._own, attached) if is_attached else {}
        addresses = {*announced, *own}
        for key, each in known.items():
            addresses.update(self._candidates(key), () if each is None else each.pod.addresses)
        keys = {*known, *map(self.owner, addresses)}
        holders = {each: self.holder(each) for each in addresses}
        for key, each in known.items():
            self._show(key, each)
        self._claim(self.announced, announced)
        self._claim(self._own, own)
        moves = ((each, old, self.holder(each)) for each, old in holders.items())
        self.moves += ((each, old, new) for each, old, new in moves if old != new)
        keys.update(map(self.owner, addresses))
        if is_attached:
            self._attached = attached
            self._local_addresses = frozenset(
                address for interface in attached for address in interface.addresses
            )
        if is_attached or not self._local_addresses.isdisjoint(addresses):
            local = self._local()
            self.local = self.local if local == self.local else local
        return {key: self._pod(key) for key in keys if key}

    def owner(self, address: str) -> str:
        """Return the key of the pod that has an address, "" for none.

        If the API knows only an older pod of that name, return ``key@uid``, which no known pod has.
        """
        if claim := self._own.get(address):
            pod = self.known.get(claim.pod)
            is_same = pod is None or claim.uid in ("", pod.uid)
            return claim.pod if is_same else f"{claim.pod}@{claim.uid}"
        shown = self._shown.get(address, ())
        if claims := self.announced.get(address):
            valid = [(pod, has) for ref, has in claims.items() if (pod := self._running(ref))]
            announced = [each.pod for each, has in valid if has]
            left = {each.pod.key for each, has in valid if not has}
            shown = (
                *(each.key for each in announced),
                *(each for each in shown if each not in left),
                *(each.key for each in announced if not each.addresses),
            )
        return shown[-1] if shown else ""

    def holder(self, address: str) -> PodRef | None:
        """Return name and UID of the pod that has an address, if the API knows it; thread-safe."""
        known = self.known.get(key := self.owner(address))
        return None if known is None else PodRef(key, known.uid)

    def _running(self, ref: PodRef) -> KnownPod | None:
        pod = self.known.get(ref.pod)
        return pod if pod is not None and pod.has_network and ref.uid in ("", pod.uid) else None

    def _candidates(self, key: str) -> Iterator[str]:
        """Yield the addresses that any source gives to a pod."""
        if (known := self.known.get(key)) is not None:
            yield from known.pod.addresses
        yield from self._claimed.get(key, ())

    def _pod(self, key: str) -> Pod | None:
        known = self.known.get(key)
        if known is None or not known.has_network:
            return None
        owned = {each for each in self._candidates(key) if self.owner(each) == key}
        ours = tuple(sorted(owned, key=lambda each: (Family.of(each).version, each)))
        pod = known.pod
        return pod if ours == pod.addresses else msgspec.structs.replace(pod, addresses=ours)

    def _show(self, key: str, new: KnownPod | None) -> None:
        old = self.known.get(key)
        for address in () if old is None else old.pod.addresses:
            if others := tuple(each for each in self._shown.get(address, ()) if each != key):
                self._shown[address] = others
            else:
                self._shown.pop(address, None)
        if new is None:
            self.known.pop(key, None)
            return
        self.known[key] = new
        for address in new.pod.addresses:
            keys = (*self._shown.get(address, ()), key)
            self._shown[address] = tuple(sorted(keys, key=self._age))

    def _age(self, key: str) -> tuple[str, str]:
        return self.known[key].made_at, key

    def _claim[T](self, claims: dict[str, T], changes: Mapping[str, T | None]) -> None:
        for address, new in changes.items():
            for key in self._claimants(address):
                self._claimed[key].remove(address)
                if not self._claimed[key]:
                    del self._claimed[key]
            if new:
                claims[address] = new
            else:
                claims.pop(address, None)
            for key in self._claimants(address):
                self._claimed.setdefault(key, set()).add(address)

    def _claimants(self, address: str) -> set[str]:
        refs = (self._own.get(address), *self.announced.get(address, ()))
        return {each.pod for each in refs if each is not None}

    def _local(self) -> tuple[LocalPod, ...]:
        found: dict[str, list[Attached]] = {}
        for each in self._attached:
            if key := next(filter(None, map(self.owner, each.addresses)), ""):
                found.setdefault(key, []).append(each)
        before, self._joined = self._joined, {}
        for key, interfaces in found.items():
            old = before.get(key)
            is_same = old is not None and old[0] == interfaces
            self._joined[key] = before[key] if is_same else (interfaces, _joined(key, interfaces))
        return tuple(pod for _, pod in self._joined.values())


def _own_changes(
    before: Mapping[str, PodRef], attached: Iterable[Attached]
) -> dict[str, PodRef | None]:
    now = {
        address: interface.ref
        for interface in attached
        if interface.pod
        for address in interface.addresses
    }
    return {
        address: now.get(address)
        for address in before.keys() | now.keys()
        if before.get(address) != now.get(address)
    }


def _joined(key: str, found: list[Attached]) -> LocalPod:
    """Return a pod with all of its interfaces."""
    addresses = dict.fromkeys(address for interface in found for address in interface.addresses)
    return LocalPod(key, tuple(addresses), tuple(each.port for each in found))
