"""This module defines the Lease of an annotated address, and who may take it next. Sans-IO.

An address that an annotation chooses is made unique by a Kubernetes Lease that is named after the
address. :class:`Claim` is the content of such a Lease.

A Lease is *vacant* after its pod has released the address. A vacant Lease stays for the address's
*cooldown*, the time in which a freed address is not reused. A StatefulSet's pod may have a *fixed*
address, which its ordinal selects from the annotation. The vacant Lease of such an address stays
longer, for the next pod of that name.

Ref: docs/design/cluster.md#leases-of-addresses.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.names import PeerName
from weftnet.ipam.address import AddressError, format_address, parse_address
from weftnet.ipam.allocator.cooldown import COOLDOWN_S
from weftnet.kube_api.leases import Lease, read_lease

#: A Lease's labels: the address's /24, the holder's peer name, and a mark for an address that no
#: namespace reserves.
BLOCK: Final = "weft/block"
_PEER: Final = "weft/peer"
UNRESERVED: Final = "weft/unreserved"
_POD, _UID = "weft/pod", "weft/pod-uid"
_PREFIX: Final = "weft-"
_BLOCKS_MAX: Final = 64

#: For this long after its pod has gone, a fixed address is refused even to a pod that names it.
EXCLUSIVE_S: Final = 60.0
#: For this long after its pod has gone, a fixed address goes to no other pod unless that pod
#: asks for the address.
RESERVED_S: Final = 3600
#: Maximum number of vacant fixed addresses in one namespace, because no Kubernetes quota applies.
VACANT_MAX: Final = 256


class Claim(msgspec.Struct, frozen=True):
    """The content of an address's Lease.

    ``pod`` is the pod's namespace/name, and ``uid`` its UID. ``node`` is the name of the holder's
    Node, or "" if the Lease is vacant. ``since`` is the Unix time at which the Lease was taken or
    vacated. ``version`` has the UID and resourceVersion of the stored Lease.
    """

    addr: int
    peer: PeerName
    node: str
    pod: str
    uid: str = ""
    is_fixed: bool = False
    is_reserved: bool = False
    since: float = 0.0
    version: tuple[str, str] = ("", "")

    @classmethod
    def of(cls, lease: Lease) -> Claim | None:
        """Read a Lease; return None if it is not one that a node has written for an address."""
        try:
            addr = parse_address(lease.name.removeprefix(_PREFIX))
            peer = PeerName.parse(lease.labels.get(_PEER, "").replace("-", ":"))
        except AddressError, ValueError:
            return None
        return cls(
            addr,
            peer,
            lease.holder,
            lease.annotations.get(_POD, ""),
            lease.annotations.get(_UID, ""),
            lease.duration_s == RESERVED_S,
            UNRESERVED not in lease.labels,
            lease.renewed,
            (lease.uid, lease.version),
        )

    def lease(self) -> Lease:
        """Return the Lease to write."""
        labels = {BLOCK: format_address(_block(self.addr)), _PEER: _peer_label(self.peer)}
        return Lease(
            name_of(self.addr),
            self.node,
            self.since,
            self._duration_s,
            labels if self.is_reserved else {**labels, UNRESERVED: "true"},
            {_POD: self.pod, _UID: self.uid},
            *self.version,
        )

    @property
    def _duration_s(self) -> int:
        return RESERVED_S if self.is_fixed else int(COOLDOWN_S)

    @property
    def expires(self) -> float:
        """The Unix time at which the Lease is deleted, if it is vacant."""
        return self.since + self._duration_s

    def vacated(self, now: float) -> Claim:
        """Return the claim as it is once its pod has gone."""
        return replace(self, node="", since=now)

    def excludes(self, pod: str, now: float, *, is_asked_for: bool) -> bool:
        """Return whether this vacant fixed address is still kept for a pod other than ``pod``."""
        hold_s = EXCLUSIVE_S if is_asked_for else RESERVED_S
        return self.is_fixed and pod != self.pod and now - self.since < hold_s


def name_of(addr: int) -> str:
    """Return the name of an address's Lease, which is the same for both families."""
    return _PREFIX + format_address(addr)


def read_claim(raw: msgspec.Raw | bytes) -> Claim | None:
    """Read a Lease's JSON. Raises msgspec.DecodeError."""
    return Claim.of(read_lease(raw))


def of_peer(peer: PeerName) -> str:
    """Return the selector of the Leases that a peer has taken."""
    return f"{_PEER}={_peer_label(peer)}"


def around(addresses: Iterable[int]) -> str:
    """Return a selector that includes the Leases of these addresses."""
    blocks = sorted(set(map(_block, addresses)))
    listed = ",".join(map(format_address, blocks))
    return f"{BLOCK} in ({listed})" if len(blocks) <= _BLOCKS_MAX else BLOCK


def batches(pool: Sequence[int], rng: random.Random) -> Iterator[list[int]]:
    """Yield a pool's addresses in batches.

    A list is yielded in order. A range is yielded in random order, so that nodes rarely collide.

    The first batch is a single address, which is usually free. Each later batch costs one list
    request for Leases. The batches of a range grow, so that even a full pool needs few requests.
    """
    if not isinstance(pool, range):
        yield [pool[0]]
        yield from (list(pool[at : at + _BLOCKS_MAX]) for at in range(1, len(pool), _BLOCKS_MAX))
        return
    yield [rng.choice(pool)]
    blocks, count = list(range(_block(pool.start), pool.stop, 256)), 1
    rng.shuffle(blocks)
    while blocks:
        found = [addr for one in blocks[:count] for addr in range(one, one + 256) if addr in pool]
        rng.shuffle(found)
        yield found
        blocks, count = blocks[count:], min(4 * count, _BLOCKS_MAX)


def surplus(claims: Iterable[Claim]) -> Iterator[Claim]:
    """Yield the vacant fixed addresses that exceed the newest VACANT_MAX of their namespace."""
    counts: Counter[str] = Counter()
    for claim in sorted(claims, key=lambda each: -each.since):
        if claim.is_fixed and not claim.node:
            counts[namespace := claim.pod.partition("/")[0]] += 1
            if counts[namespace] > VACANT_MAX:
                yield claim


def _block(addr: int) -> int:
    return addr & ~0xFF


def _peer_label(peer: PeerName) -> str:
    return str(peer).replace(":", "-")
