"""Detection of another running router that has our name.

Records with our name and another UID also arrive after a restart: they are those of our earlier
run. Their versions stop growing, since no router makes new ones. But if another running router has
our name, both raise their versions above each other's, so its versions grow for as long as both
run.

Weave Net does not report this. Source of truth: docs/protocol/mesh.md#peer-registration,
docs/protocol/mesh.md#records-about-ourselves.
"""

from __future__ import annotations

from typing import Final

import msgspec

#: Time within which the first neighbours deliver the records of our earlier run.
GRACE_S: Final = 3.0
#: Number of later version changes that prove a running router.
GROWTHS: Final = 2
#: Limit of UIDs that are tracked; a mesh without an attacker has fewer.
_SEEN_MAX: Final = 64


class _Seen(msgspec.Struct):
    """Another UID with our name: highest version, time first seen, number of version increases."""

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
