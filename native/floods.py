"""This module wraps the C code that sends broadcasts and multicasts only where they are needed.

Ref: native/include/weft_floods.h.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from weftnet.native import ffi, lib
from weftnet.native.datapath import Datapath


class Membership(NamedTuple):
    """A multicast listener on our bridge. ``group`` is the last 32 bits of the group's address."""

    group: int
    mac: bytes


class Snooped(NamedTuple):
    """The result of IGMP and MLD snooping on our bridge.

    ``joined`` are the current memberships. ``left`` are memberships whose listener has left the
    group; they stay in the table until the next queries have confirmed that. ``router`` is true if
    a multicast router is on the bridge, and ``overflow`` if the table lacked room for a membership.
    """

    joined: list[Membership]
    left: list[Membership]
    router: bool
    overflow: bool


class FloodTable:
    """The peers that receive each broadcast or multicast frame, and the listeners on our bridge."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath

    def configure(
        self,
        *,
        enabled: bool,
        multicast: bool = False,
        snoops: bool = False,
        prefix: bytes = b"",
        mac_prefix: bytes = b"",
        first: int = 0,
        last: int = 0,
        floods_per_s: int = 0,
    ) -> None:
        """Replace the settings; see ``wn_flood_settings``."""
        values = [enabled, multicast, snoops, bool(prefix), list(prefix), list(mac_prefix)]
        settings = ffi.new("wn_flood_settings *", [*values, first, last, floods_per_s])
        lib.wn_floods_set(self._datapath.c, settings)

    def update(self, removed: bytes, added: bytes, *, replace: bool = False) -> None:
        """Remove the receivers in ``removed``, or all with ``replace``, and add those in ``added``.

        Both arguments are sorted lists of packed entries; see ``wn_receivers_update``.

        Raises:
            ValueError: a list is malformed; nothing was changed.
        """
        code = lib.wn_receivers_update(
            self._datapath.c, replace, removed, len(removed), added, len(added)
        )
        if code < 0:
            raise ValueError(f"datapath refused receivers: code {code}")

    def watch(self, eventfd: int | None) -> None:
        """Set the eventfd that is written when memberships change or :meth:`take_claims` has data.

        It is written only once, until the next call of :meth:`snooped`.
        """
        lib.wn_floods_watch(self._datapath.c, -1 if eventfd is None else eventfd)

    def take_claims(self) -> tuple[int, ...]:
        """Return and forget our IP addresses that were seen with an unexpected MAC address.

        These are IPv4 addresses in this node's part of the allocation range. The expected MAC
        address is the one that this host derives from the IP address.
        """
        found = ffi.new("uint32_t[]", lib.WN_CLAIMS_MAX)
        return tuple(found[0 : lib.wn_claims_take(self._datapath.c, found)])

    def snooped(self, now: float) -> Snooped:
        """Return the memberships that snooping of IGMP and MLD has found."""
        found, flags = ffi.new("wn_membership[]", lib.WN_MEMBERSHIPS_MAX), ffi.new("uint32_t *")
        count = lib.wn_snoop_read(self._datapath.c, found, flags, int(now))
        joined: list[Membership] = []
        left: list[Membership] = []
        for entry in found[0:count]:
            (left if entry.left else joined).append(Membership(entry.group, bytes(entry.mac)))
        bits = (lib.WN_SNOOP_ROUTER, lib.WN_SNOOP_OVERFLOW)
        return Snooped(joined, left, *(bool(flags[0] & bit) for bit in bits))

    def add_memberships(self, memberships: Iterable[Membership], now: float) -> None:
        """Add the memberships that the predecessor in a handover has learned."""
        for group, mac in memberships:
            entry = ffi.new("wn_membership *", [group, list(mac)])
            lib.wn_snoop_add(self._datapath.c, entry, int(now))

    def sweep(self, queried_at: float, now: float) -> None:
        """Remove the memberships that have ended. ``queried_at`` is when the last queries began."""
        lib.wn_snoop_sweep(self._datapath.c, int(queried_at), int(now))
