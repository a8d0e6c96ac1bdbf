"""The decision which pod has which address. Without I/O.

The API tells pods' addresses seconds late, and goes on showing those of pods that have ended. So
three sources are asked, the last one counts most:

1. the API: of several living pods with one address, the one that was made last has it
2. other nodes, which tell by gossip which addresses they have just given to pods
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

    ``pod`` is the key of its pod and ``uid`` the pod's UID, both "" if the runtime did not tell
    them. ``port`` is the host's end of the interface.
    """

    port: str
    addresses: tuple[str, ...]
    pod: str = ""
    uid: str = ""


class Holder(msgspec.Struct, frozen=True):
    """A pod that has been given an address."""

    pod: str
    uid: str


class Occupancy(msgspec.Struct, frozen=True):
    """The pods of the cluster with their present addresses, and those of this host."""

    pods: Mapping[str, Pod]
    local: tuple[LocalPod, ...]


class Roster:
    """The assignment of addresses to pods; unchanged pods keep their records."""

    def __init__(self) -> None:
        #: Pod → its record from the API, and the same with other addresses.
        self._corrected: dict[str, tuple[Pod, Pod]] = {}

    def settle(
        self,
        known: Mapping[str, KnownPod],
        told: Mapping[str, Holder],
        attached: Iterable[Attached],
    ) -> Occupancy:
        """Assign all addresses. ``told`` has what other nodes said, by address."""
        here = list(attached)
        owners = _owners(known)
        owners.update((address, holder) for address, holder in told.items())
        for each in here:
            if each.pod:
                owners.update(dict.fromkeys(each.addresses, Holder(each.pod, each.uid)))
        local: dict[str, list[Attached]] = {}
        for each in here:
            holders = (owners[address] for address in each.addresses if address in owners)
            if (holder := next(holders, None)) is not None:
                local.setdefault(_key(holder, known), []).append(each)
        return Occupancy(
            self._pods(known, owners), tuple(_joined(key, found) for key, found in local.items())
        )

    def _pods(self, known: Mapping[str, KnownPod], owners: Mapping[str, Holder]) -> dict[str, Pod]:
        addresses: dict[str, list[str]] = {}
        for address, holder in owners.items():
            addresses.setdefault(_key(holder, known), []).append(address)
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


def _key(holder: Holder, known: Mapping[str, KnownPod]) -> str:
    """Return the key of a pod, or another one if the API knows only an older pod of that name."""
    pod = known.get(holder.pod)
    is_same = pod is None or not holder.uid or pod.uid == holder.uid
    return holder.pod if is_same else f"{holder.pod}@{holder.uid}"


def _owners(known: Mapping[str, KnownPod]) -> dict[str, Holder]:
    """Return the pod that has each address by the API."""
    owners: dict[str, Holder] = {}
    for key, each in known.items():
        for address in each.pod.addresses:
            other = owners.get(address)
            if other is None or known[other.pod].made_at <= each.made_at:
                owners[address] = Holder(key, each.uid)
    return owners


def _joined(key: str, found: list[Attached]) -> LocalPod:
    """Return a pod with all of its interfaces."""
    addresses = dict.fromkeys(address for each in found for address in each.addresses)
    return LocalPod(key, tuple(addresses), tuple(each.port for each in found))
