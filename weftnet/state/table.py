"""A typed key-value table in the state file, stored as settings whose keys share a prefix."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping

import msgspec

from weftnet.state.store import StateStore, put_setting


class Table[Value]:
    """The settings of a state file whose keys start with ``prefix``.

    The methods raise ConfigError if the disk fails, and all except :meth:`commit` block. ``decode``
    must raise ValueError or msgspec.DecodeError for a damaged text.
    """

    def __init__(
        self,
        state: StateStore,
        prefix: str,
        encode: Callable[[Value], str],
        decode: Callable[[str], Value],
    ) -> None:
        self._state = state
        self._prefix = prefix
        self._encode = encode
        self._decode = decode

    def texts(self) -> dict[str, str]:
        """Read all values as they are stored, also damaged ones."""
        query = "SELECT key, value FROM setting WHERE key GLOB ?"
        rows = self._state.rows(query, (f"{self._prefix}*",))
        return {str(key).removeprefix(self._prefix): str(text) for key, text in rows}

    def load(self, on_damage: Callable[[str, Exception], None] | None = None) -> dict[str, Value]:
        """Read all values, skipping damaged ones. ``on_damage`` gets their keys with the prefix."""
        found = {}
        for key, text in self.texts().items():
            try:
                found[key] = self._decode(text)
            except (ValueError, msgspec.DecodeError) as err:
                if on_damage is not None:
                    on_damage(self._prefix + key, err)
        return found

    async def commit(self, changes: Mapping[str, Value | None]) -> None:
        """Store values and remove those that are None, as one change."""
        texts = self._encoded(changes)  # Encode now: the values may change during the wait.
        await self._state.commits.commit(lambda connection: _put_all(connection, texts))

    def write(self, connection: sqlite3.Connection, changes: Mapping[str, Value | None]) -> None:
        """Store values and remove those that are None, as a part of a change."""
        _put_all(connection, self._encoded(changes))

    def _encoded(self, changes: Mapping[str, Value | None]) -> dict[str, str | None]:
        return {
            self._prefix + key: None if value is None else self._encode(value)
            for key, value in changes.items()
        }


def _put_all(connection: sqlite3.Connection, texts: Mapping[str, str | None]) -> None:
    for key, text in texts.items():
        put_setting(connection, key, text)


def json_table[Value](state: StateStore, prefix: str, kind: type[Value]) -> Table[Value]:
    """Return a table whose values are stored as JSON, with IP addresses as their text."""
    return Table(
        state,
        prefix,
        lambda value: msgspec.json.encode(value, enc_hook=str).decode(),
        lambda text: msgspec.json.decode(text, type=kind, dec_hook=lambda cls, raw: cls(raw)),
    )
