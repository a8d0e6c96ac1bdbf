"""A test double for the IPAM store."""

from __future__ import annotations

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range
from weftnet.ipam.store import Allocation, Identity, IpamChange, LastUse, RingEntry, StoredIpam


class MemoryStore:
    """An in-memory :class:`weftnet.ipam.store.Store`."""

    def __init__(self) -> None:
        self._identity: Identity | None = None
        self._seeds: tuple[PeerName, ...] = ()
        self._entries: dict[int, RingEntry] = {}
        self._holdings: dict[int, Allocation] = {}
        self._drained = False
        self._fixed: tuple[int, ...] | None = None
        self._cooldown: tuple[Range, ...] = ()
        self._former: dict[int, LastUse | None] = {}

    def load(self) -> StoredIpam:
        """Return a copy of the stored state."""
        return StoredIpam(
            self._identity,
            self._seeds,
            tuple(self._entries[token] for token in sorted(self._entries)),
            tuple(self._holdings.values()),
            self._drained,
            self._fixed,
            self._cooldown,
            {addr: use for addr, use in self._former.items() if use is not None},
        )

    def commit(self, change: IpamChange) -> None:
        """Apply ``change``; never fail."""
        if change.reset:
            self._identity, self._seeds, self._drained = None, (), False
            self._entries.clear()
            self._holdings.clear()
            self._former.clear()
        if change.identity is not None:
            self._identity = change.identity
        if change.seeds is not None:
            self._seeds = change.seeds
        for token in change.tokens_gone:
            self._entries.pop(token, None)
        self._entries.update((entry.token, entry) for entry in change.entries)
        for addr in change.addrs_gone:
            self._holdings.pop(addr, None)
        self._holdings.update((holding.addr, holding) for holding in change.allocations)
        if change.fixed is not None or change.reset:
            self._fixed = change.fixed
        if change.drained is not None:
            self._drained = change.drained
        if change.cooldown is not None:
            self._cooldown = change.cooldown
        self._former.update(change.former)
