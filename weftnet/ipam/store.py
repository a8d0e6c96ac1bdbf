"""The state that must be durable, and the interface of its store.

The service handles any number of inputs, takes the change that they made together, commits the
change as **one** transaction, and only then releases results and messages:

    inputs ─▶ Allocator ─▶ take_change() ─▶ Store.commit ─▶ committed() ─▶ take_events()
                                                 └─ fails ─▶ rollback(reason) ─▶ take_events()

More inputs may come in while a commit is in progress; they belong to the next change. A change that
is rolled back leaves no trace: the next change starts from the state before it.

Source of truth: docs/protocol/addresses.md#stored-state.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range


class Entry(NamedTuple):
    """An entry of the ring: ``peer`` owns the addresses from ``token`` to the next token.

    ``token`` is the key, ``peer`` the 48-bit number of the peer. Only the owner raises ``version``.
    ``free`` is the number of free addresses in the piece that the owner reported last.
    """

    token: int
    peer: int
    version: int
    free: int


class Holding(NamedTuple):
    """An address in use on this host. ``addr`` is the key: an address has one ident.

    ``ident`` is any text of up to 65,535 bytes, usually a container's ID. With ``is_container`` the
    address is freed when that container dies.
    """

    addr: int
    prefix_len: int
    ident: str
    is_container: bool


class Identity(msgspec.Struct, frozen=True):
    """The name of the node and the range of the ring that a stored state belongs to."""

    name: PeerName
    universe: Range


class Stored(msgspec.Struct, frozen=True):
    """The whole content of a store; ``identity`` is None before the first commit.

    ``holdings`` come in the order in which they were first committed, and can be read only once.
    ``drained``: the node allocates no addresses until it is resumed.
    """

    identity: Identity | None = None
    seeds: tuple[PeerName, ...] = ()
    entries: tuple[Entry, ...] = ()
    holdings: Iterable[Holding] = ()
    drained: bool = False


class Change(msgspec.Struct, frozen=True):
    """The content of one transaction, applied in the order of the fields.

    - ``reset``: delete everything first.
    - ``identity``, ``seeds``, ``drained``: set each unless it is None.
    - ``tokens_gone``: delete these entries. ``entries``: insert or replace these.
    - ``addrs_gone``: delete the allocations of these. ``holdings``: insert or replace these.
    """

    reset: bool = False
    identity: Identity | None = None
    seeds: tuple[PeerName, ...] | None = None
    tokens_gone: tuple[int, ...] = ()
    entries: tuple[Entry, ...] = ()
    addrs_gone: tuple[int, ...] = ()
    holdings: tuple[Holding, ...] = ()
    drained: bool | None = None


class Store(Protocol):
    """The durable store of the state. Its calls block, so the service uses a worker thread."""

    def load(self) -> Stored:
        """Return everything as the last commit left it.

        Raises:
            WeftError: the state cannot be read, or belongs to another program; nothing is reset.
        """
        ...

    def commit(self, change: Change, /) -> None:
        """Make ``change`` durable, or raise and change nothing.

        Raises:
            WeftError: the change cannot be written, for example because the disk is full.
        """
        ...


class MemoryStore:
    """A store in memory, lost with its process: for tests and nodes without durable state."""

    def __init__(self) -> None:
        self._identity: Identity | None = None
        self._seeds: tuple[PeerName, ...] = ()
        self._entries: dict[int, Entry] = {}
        self._allocations: dict[int, Holding] = {}
        self._drained = False

    def load(self) -> Stored:
        """Return a copy of the stored state."""
        return Stored(
            self._identity,
            self._seeds,
            tuple(self._entries[token] for token in sorted(self._entries)),
            tuple(self._allocations.values()),
            self._drained,
        )

    def commit(self, change: Change) -> None:
        """Apply ``change``; never fail."""
        if change.reset:
            self._identity, self._seeds, self._drained = None, (), False
            self._entries.clear()
            self._allocations.clear()
        if change.identity is not None:
            self._identity = change.identity
        if change.seeds is not None:
            self._seeds = change.seeds
        for token in change.tokens_gone:
            self._entries.pop(token, None)
        self._entries.update((entry.token, entry) for entry in change.entries)
        for addr in change.addrs_gone:
            self._allocations.pop(addr, None)
        self._allocations.update((allocation.addr, allocation) for allocation in change.holdings)
        if change.drained is not None:
            self._drained = change.drained
