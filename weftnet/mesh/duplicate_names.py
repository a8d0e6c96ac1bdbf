"""The detection of another running router that has this node's peer name. Sans-IO.

Each run of a router has a random UID. Topology records with this node's name and another UID do not
prove a duplicate, because after a restart they also arrive from the node's previous run. The
versions of those records stop growing, since no router writes new ones. But if another running
router has the same name, each of the two raises its version above the other's. So the versions grow
for as long as both routers run. Weave Net does not report this fault.

Ref: docs/protocol/mesh.md#peer-registration, docs/protocol/mesh.md#records-about-ourselves.
"""

from __future__ import annotations

from typing import Final

import msgspec

#: Time within which the first neighbours deliver the records of our earlier run.
GRACE_S: Final = 3.0
#: Number of version increases after GRACE_S that prove that another router is running.
GROWTHS: Final = 2
#: Maximum number of UIDs that are tracked. Only an attacker would cause more.
_SEEN_MAX: Final = 64


class _Seen(msgspec.Struct):
    """Another UID with our name: its highest version, when it appeared, and how often it grew."""

    version: int
    first_at: float
    growths: int = 0


class DuplicateNames:
    """The records with our name that we did not make, by UID."""

    def __init__(self) -> None:
        self._seen: dict[int, _Seen] = {}

    def observe(self, uid: int, version: int, now: float) -> bool:
        """Count a record with our name that we did not make.

        Return True once, when the records prove that another router with our name is running.
        """
        seen = self._seen.get(uid)
        if seen is None:
            if len(self._seen) < _SEEN_MAX:
                self._seen[uid] = _Seen(version, now)
            return False
        if version <= seen.version:
            return False
        seen.version = version
        if now - seen.first_at < GRACE_S:
            return False
        seen.growths += 1
        return seen.growths == GROWTHS
