"""This module stores IPAM's state in the state file: the ring, and the addresses in use here.

Each :class:`weftnet.ipam.store.IpamChange` is written atomically, and is durable when ``commit``
returns. The node's peer name and allocation range are stored too. The allocator compares them at
the start, so that a node with another name or range does not mistake the state for its own.

Addresses and versions are stored as 32-bit integers, and peer names as 48-bit integers.

Ref: docs/protocol/addresses.md#stored-state; tables: :mod:`weftnet.state.store`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.ipam.address import ADDRESS_MAX, Cidr, Range
from weftnet.ipam.store import Allocation, Identity, IpamChange, LastUse, RingEntry, StoredIpam
from weftnet.state.store import SET_SETTING, StateStore
from weftnet.state.table import json_table

_NAME: Final = "ipam_name"
_RANGE: Final = "ipam_range"
_DRAINED: Final = "ipam_drained"
_FIXED: Final = "ipam_fixed"
_COOLDOWN: Final = "ipam_resting"
_FORMER: Final = "ipam_former:"

# All rows of a change are passed as one JSON parameter. executemany would take the GIL once per
# row, and each time wait for the event loop, which is busy with the next requests. The statements
# use json_extract, because SQLite 3.34 of Red Hat Enterprise Linux 9 lacks the operator ->>.
_FOUR_COLUMNS: Final = ", ".join(f"json_extract(value, '$[{column}]')" for column in range(4))
_DROP_ENTRIES: Final = "DELETE FROM ipam_ring WHERE token IN (SELECT value FROM json_each(?))"
_PUT_ENTRIES: Final = (
    "INSERT OR REPLACE INTO ipam_ring (token, peer, version, free) "
    f"SELECT {_FOUR_COLUMNS} FROM json_each(?)"
)
_DROP_ALLOCATIONS: Final = (
    "DELETE FROM ipam_owned WHERE address IN (SELECT value FROM json_each(?))"
)
_PUT_ALLOCATIONS: Final = (
    "INSERT INTO ipam_owned (address, prefix_len, ident, is_container, position) "
    f"SELECT {_FOUR_COLUMNS}, json_extract(value, '$[4]') FROM json_each(?) "
    "WHERE true "  # Without a WHERE clause, SQLite would parse ON as part of a join.
    "ON CONFLICT (address) DO UPDATE SET prefix_len = excluded.prefix_len, "
    "ident = excluded.ident, is_container = excluded.is_container"
)


# This query finds values that SQLite accepts but that no node writes, which indicate a damaged
# file. Whether the values are consistent with each other is checked by the allocator.
_FIND_INVALID_VALUES: Final = (
    "SELECT 1 FROM ipam_seed WHERE peer NOT BETWEEN 0 AND 0xFFFFFFFFFFFF "
    "UNION ALL SELECT 1 FROM ipam_ring WHERE token NOT BETWEEN 0 AND 0xFFFFFFFF "
    "OR peer NOT BETWEEN 0 AND 0xFFFFFFFFFFFF OR version NOT BETWEEN 0 AND 0xFFFFFFFF "
    "OR free NOT BETWEEN 0 AND 0xFFFFFFFF "
    "UNION ALL SELECT 1 FROM ipam_owned WHERE address NOT BETWEEN 0 AND 0xFFFFFFFF "
    "OR prefix_len NOT BETWEEN 0 AND 32 OR is_container NOT IN (0, 1) LIMIT 1"
)


class IpamStore:
    """An implementation of :class:`weftnet.ipam.store.Store` in the node's state file."""

    def __init__(self, state: StateStore) -> None:
        self._state = state
        self._former = json_table(state, _FORMER, LastUse)
        self._position = int(
            state.rows("SELECT coalesce(max(position) + 1, 0) FROM ipam_owned")[0][0]
        )

    def load(self) -> StoredIpam:
        """Return everything as the last commit left it; allocations are read lazily.

        Raises:
            ConfigError: the state cannot be read, or contradicts itself.
        """
        state = self._state
        if state.rows(_FIND_INVALID_VALUES):
            raise ConfigError(
                f"--db-prefix: {state.path} is damaged: it holds impossible addresses or peers; "
                "move it away to start afresh"
            )
        return StoredIpam(
            identity=self.identity(),
            seeds=tuple(
                PeerName.from_int(peer)
                for (peer,) in state.rows("SELECT peer FROM ipam_seed ORDER BY position")
            ),
            entries=tuple(
                RingEntry(*row)
                for row in state.rows(
                    "SELECT token, peer, version, free FROM ipam_ring ORDER BY token"
                )
            ),
            allocations=(
                Allocation(addr, prefix_len, ident, bool(is_container))
                for addr, prefix_len, ident, is_container in state.stream(
                    "SELECT address, prefix_len, ident, is_container FROM ipam_owned "
                    "ORDER BY position"
                )
            ),
            drained=state.setting(_DRAINED) is not None,
            fixed=self._fixed(),
            cooldown=self._cooldown(),
            former={int(key): use for key, use in self._former.load().items() if key.isdecimal()},
        )

    def _cooldown(self) -> tuple[Range, ...]:
        try:
            found = msgspec.json.decode(self._state.setting(_COOLDOWN) or "", type=list[Range])
        except msgspec.DecodeError:
            return ()  # the list is only a hint
        return tuple(one for one in found if 0 <= one.start < one.end <= ADDRESS_MAX)

    def _fixed(self) -> tuple[int, ...] | None:
        try:
            return msgspec.json.decode(self._state.setting(_FIXED) or "", type=tuple[int, ...])
        except msgspec.DecodeError:
            return None  # the list is only a hint

    def ident_at(self, addr: int) -> str | None:
        """Return the ident that an address is allocated to, as of the last commit.

        Raises:
            ConfigError: the state cannot be read.
        """
        found = self._state.rows("SELECT ident FROM ipam_owned WHERE address = ?", (addr,))
        return str(found[0][0]) if found else None

    def containers(self) -> dict[int, str]:
        """Map each address that is freed when its container dies to its ident, as last committed.

        Raises:
            ConfigError: the state cannot be read.
        """
        found = self._state.rows("SELECT address, ident FROM ipam_owned WHERE is_container = 1")
        return {int(addr): str(ident) for addr, ident in found}

    def identity(self) -> Identity | None:
        """Return the node name and range that the state belongs to; None before the first commit.

        Raises:
            ConfigError: the state cannot be read, or contradicts itself.
        """
        name, universe = self._state.setting(_NAME), self._state.setting(_RANGE)
        if name is None or universe is None:
            return None
        try:
            return Identity(PeerName.parse(name), Cidr.parse_subnet(universe).range)
        except (ValueError, ConfigError) as err:
            raise ConfigError(f"--db-prefix: {self._state.path} is damaged: {err}") from err

    def commit(
        self, change: IpamChange, write_more: Callable[[sqlite3.Connection], None] = lambda _: None
    ) -> None:
        """Write ``change`` and the rows that ``write_more`` writes in one transaction.

        Raises:
            ConfigError: the disk refuses the write; nothing was changed.
        """
        position = self._position

        def write(connection: sqlite3.Connection) -> None:
            if change.reset:
                for table in ("ipam_ring", "ipam_seed", "ipam_owned"):
                    connection.execute(f"DELETE FROM {table}")
                keys = (_NAME, _RANGE, _DRAINED, _FIXED, _COOLDOWN)
                connection.execute("DELETE FROM setting WHERE key IN (?, ?, ?, ?, ?)", keys)
                connection.execute("DELETE FROM setting WHERE key GLOB ?", (f"{_FORMER}*",))
            if change.identity is not None:
                _set_identity(connection, change.identity)
            if change.seeds is not None:
                _set_seeds(connection, change.seeds)
            for statement, rows in (
                (_DROP_ENTRIES, change.tokens_gone),
                (_PUT_ENTRIES, change.entries),
                (_DROP_ALLOCATIONS, change.addrs_gone),
                (
                    _PUT_ALLOCATIONS,
                    [(*each, n) for n, each in enumerate(change.allocations, position)],
                ),
            ):
                if rows:
                    connection.execute(statement, (msgspec.json.encode(rows).decode(),))
            if change.drained:
                connection.execute(SET_SETTING, (_DRAINED, "yes"))
            elif change.drained is False:
                connection.execute("DELETE FROM setting WHERE key = ?", (_DRAINED,))
            for key, listed in ((_FIXED, change.fixed), (_COOLDOWN, change.cooldown)):
                if listed is not None:
                    connection.execute(SET_SETTING, (key, msgspec.json.encode(listed).decode()))
            self._former.write(connection, {str(addr): use for addr, use in change.former.items()})
            write_more(connection)

        self._state.commits.write(write)
        self._position = position + len(change.allocations)


def _set_identity(connection: sqlite3.Connection, identity: Identity) -> None:
    for key, value in ((_NAME, str(identity.name)), (_RANGE, identity.universe.as_cidr_text())):
        connection.execute(SET_SETTING, (key, value))


def _set_seeds(connection: sqlite3.Connection, seeds: tuple[PeerName, ...]) -> None:
    connection.execute("DELETE FROM ipam_seed")
    connection.executemany(
        "INSERT INTO ipam_seed VALUES (?, ?)",
        [(position, int(seed)) for position, seed in enumerate(seeds)],
    )
