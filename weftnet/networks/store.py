"""Networks in the state file, as settings that earlier releases ignore.

Source of truth: docs/protocol/networks.md#stored-state.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.networks.core import Changes, Holding, Stored
from weftnet.networks.wire import Record
from weftnet.state.store import SET_SETTING, StateStore

_OWN: Final = "networks:own:"
_RECORD: Final = "networks:record:"
_OLD: Final = "networks:old"


class NetworkStore:
    """The networks in a state file. Methods block, and raise ConfigError if the disk fails."""

    def __init__(self, state: StateStore) -> None:
        self._state = state

    def load(self) -> Stored:
        """Read everything. What peers can send again is left out if it is damaged."""
        stored = Stored()
        try:
            stored.holdings.extend(
                msgspec.json.decode(text, type=Holding) for text in self._values(_OWN)
            )
        except msgspec.DecodeError as err:  # to go on would end the isolation of a network
            raise ConfigError(
                f"--db-prefix: a network in {self._state.path} is damaged: {err}; "
                "move the file away to start afresh"
            ) from err
        for text in self._values(_RECORD):
            with suppress(ValueError):
                if (record := Record.decode(base64.b64decode(text))) and record.is_durable:
                    stored.records.append(record)
        with suppress(ValueError, msgspec.DecodeError):
            old = msgspec.json.decode(self._state.setting(_OLD) or "{}", type=dict[str, str])
            stored.old.update((PeerName.parse(name), nick) for name, nick in old.items())
        return stored

    def save(
        self, changes: Changes, records: Mapping[bytes, Record | None], old: Mapping[PeerName, str]
    ) -> None:
        """Write changed holdings and records, and the old nodes, in one transaction."""
        values = {_OWN + key: each and msgspec.json.encode(each) for key, each in changes.items()}
        for ident, record in records.items():
            values[_RECORD + ident.hex()] = record and base64.b64encode(record.encode())
        nicks = {str(name): nick for name, nick in old.items()}
        values[_OLD] = msgspec.json.encode(nicks) if nicks else None
        with self._state.change() as connection:
            for key, value in values.items():
                if isinstance(value, bytes):
                    connection.execute(SET_SETTING, (key, value.decode()))
                else:
                    connection.execute("DELETE FROM setting WHERE key = ?", (key,))

    def _values(self, prefix: str) -> list[str]:
        rows = self._state.rows("SELECT value FROM setting WHERE key GLOB ?", (f"{prefix}*",))
        return [str(value) for (value,) in rows]
