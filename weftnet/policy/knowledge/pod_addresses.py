"""The mapping of addresses to pods. Without I/O.

The API reports pods' addresses seconds late, and keeps showing those of pods that have ended. So
three sources are combined, in rising order of precedence:

1. the API: of several running pods with one address, the newest has it
2. other nodes, which announce by gossip the addresses that they have just allocated to pods
3. this node's own records of attached pods

Labels always come from the API. If the API knows an older pod of the same name, the new one's
labels are not known yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from weftnet.policy.kernel.compiler import LocalPod
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.objects import KnownPod


class Attached(msgspec.Struct, frozen=True):
    """An interface of this host's containers.

    ``pod`` is the key of its pod and ``uid`` the pod's UID, both "" if the runtime did not pass
    them. ``port`` is the host's end of the interface.
    """

    port: str
    addresses: tuple[str, ...]
    pod: str = ""
    uid: str = ""


class PodRef(msgspec.Struct, frozen=True):
    """A pod's key and UID."""

    pod: str
    uid: str


class Assignment(msgspec.Struct, frozen=True):
    """The pods of the cluster with their current addresses, and those of this host."""

    pods: Mapping[str, Pod]
    local: tuple[LocalPod, ...]


class PodAddresses:
    """The assignment of addresses to pods; unchanged pods keep their records."""

    def __init__(self) -> None:
        #: Pod → its record from the API, and the same with other addresses.
        self._corrected: dict[str, tuple[Pod, Pod]] = {}

    def assign(
        self,
        known: Mapping[str, KnownPod],
        announced: Mapping[str, PodRef],
        attached: Iterable[Attached],
    ) -> Assignment:
        """Assign all addresses. ``announced`` has other nodes' announcements, by address."""
        here = list(attached)
        owners = _owners(known)
        owners.update((address, owner) for address, owner in announced.items())
        for each in here:
            if each.pod:
                owners.update(dict.fromkeys(each.addresses, PodRef(each.pod, each.uid)))
        local: dict[str, list[Attached]] = {}
        for each in here:
            pod_refs = (owners[address] for address in each.addresses if address in owners)
            if (owner := next(pod_refs, None)) is not None:
                local.setdefault(_key(owner, known), []).append(each)
        return Assignment(
            self._pods(known, owners), tuple(_joined(key, found) for key, found in local.items())
        )

    def _pods(self, known: Mapping[str, KnownPod], owners: Mapping[str, PodRef]) -> dict[str, Pod]:
        addresses: dict[str, list[str]] = {}
        for address, owner in owners.items():
            addresses.setdefault(_key(owner, known), []).append(address)
        found: dict[str, Pod] = {}
        corrected: dict[str, tuple[Pod, Pod]] = {}
        for key, each in known.items():
            if not each.has_network:
                continue
            pod = each.pod
            ours = tuple(sorted(addresses.get(key, ())))
            if ours != pod.addresses:
                pair = self._corrected.get(key)
                if pair is None or pair[0] is not pod or pair[1].addresses != ours:
                    pair = pod, msgspec.structs.replace(pod, addresses=ours)
                corrected[key] = pair
                pod = pair[1]
            found[key] = pod
        self._corrected = corrected
        return found


def _key(owner: PodRef, known: Mapping[str, KnownPod]) -> str:
    """Return the key of a pod, or another one if the API knows only an older pod of that name."""
    pod = known.get(owner.pod)
    is_same = pod is None or not owner.uid or pod.uid == owner.uid
    return owner.pod if is_same else f"{owner.pod}@{owner.uid}"


def _owners(known: Mapping[str, KnownPod]) -> dict[str, PodRef]:
    """Return the pod that has each address according to the API."""
    owners: dict[str, PodRef] = {}
    for key, each in known.items():
        for address in each.pod.addresses:
            other = owners.get(address)
            if other is None or known[other.pod].made_at <= each.made_at:
                owners[address] = PodRef(key, each.uid)
    return owners


def _joined(key: str, found: list[Attached]) -> LocalPod:
    """Return a pod with all of its interfaces."""
    addresses = dict.fromkeys(address for each in found for address in each.addresses)
    return LocalPod(key, tuple(addresses), tuple(each.port for each in found))
