"""This module defines IPAM's persistent state, and the interface of the store that keeps it.

The service handles any number of inputs, takes the change that they made together, commits the
change as **one** transaction, and only then publishes results and messages:

    inputs ─▶ Allocator ─▶ take_change() ─▶ Store.commit ─▶ committed() ─▶ take_events()
                                                 └─ fails ─▶ rollback(reason) ─▶ take_events()

More inputs may come in while a commit is in progress; they belong to the next change. A change that
is rolled back leaves no trace: the next change starts from the state before it.

Ref: docs/protocol/addresses.md#stored-state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range


class RingEntry(NamedTuple):
    """An entry of the ring: ``peer`` owns the addresses from ``token`` to the next token.

    ``token`` is the first address of the piece, and the key of the entry. ``peer`` is the owner's
    name as a 48-bit integer. Only the owner raises ``version``, except in a take-over. ``free`` is
    the number of free addresses that the owner last reported for the piece.
    """

    token: int
    peer: int
    version: int
    free: int


class Allocation(NamedTuple):
    """An address in use on this host. ``addr`` is the key: an address has one ident.

    ``ident`` is any text of up to 65,535 bytes, usually a container's ID. With ``is_container`` the
    address is freed when that container dies.
    """

    addr: int
    prefix_len: int
    ident: str
    is_container: bool


class LastUse(NamedTuple):
    """The last use of an address on this host.

    A later use has a higher ``serial``. ``name`` is the container's name, or "" if it is unknown.
    """

    serial: int = 0
    name: str = ""


class Identity(msgspec.Struct, frozen=True):
    """The name of the node and the range of the ring that a stored state belongs to."""

    name: PeerName
    universe: Range


class StoredIpam(msgspec.Struct, frozen=True):
    """The whole content of a store; ``identity`` is None before the first commit.

    - ``allocations`` are in the order of their first commit, and can be iterated only once.
    - ``drained`` is true if the node allocates no addresses until it is resumed.
    - ``fixed`` are the addresses that their last user asked for explicitly (by a *claim*), oldest
      first. It is None if no such list has been stored.
    - ``cooldown`` are the ranges that, at the last commit, had been freed so recently that they
      were to be allocated last (:mod:`weftnet.ipam.allocator.cooldown`).
    - ``former`` has the addresses that containers have had (:mod:`weftnet.ipam.allocator.former`).
    """

    identity: Identity | None = None
    seeds: tuple[PeerName, ...] = ()
    entries: tuple[RingEntry, ...] = ()
    allocations: Iterable[Allocation] = ()
    drained: bool = False
    fixed: tuple[int, ...] | None = None
    cooldown: tuple[Range, ...] = ()
    former: Mapping[int, LastUse] = {}


class IpamChange(msgspec.Struct, frozen=True):
    """The content of one transaction, applied in the order of the fields.

    - ``reset``: delete everything first.
    - ``identity``, ``seeds``, ``drained``, ``fixed``, ``cooldown``: set each unless it is None.
    - ``tokens_gone``: delete the ring entries with these tokens.
    - ``entries``: insert or replace these ring entries.
    - ``addrs_gone``: delete the allocations of these addresses.
    - ``allocations``: insert or replace these allocations.
    - ``former``: set the last use of each of these addresses, or delete it if it is None.
    """

    reset: bool = False
    identity: Identity | None = None
    seeds: tuple[PeerName, ...] | None = None
    tokens_gone: tuple[int, ...] = ()
    entries: tuple[RingEntry, ...] = ()
    addrs_gone: tuple[int, ...] = ()
    allocations: tuple[Allocation, ...] = ()
    drained: bool | None = None
    fixed: tuple[int, ...] | None = None
    cooldown: tuple[Range, ...] | None = None
    former: Mapping[int, LastUse | None] = {}


class Store(Protocol):
    """The durable store of the state. Its calls block, so the service uses a worker thread."""

    def load(self) -> StoredIpam:
        """Return everything as the last commit left it.

        Raises:
            WeftError: the state cannot be read, or belongs to another program; nothing is reset.
        """
        ...

    def commit(self, change: IpamChange, /) -> None:
        """Make ``change`` durable, or raise and change nothing.

        Raises:
            WeftError: the change cannot be written, for example because the disk is full.
        """
        ...
