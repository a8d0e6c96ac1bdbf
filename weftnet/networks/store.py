"""The storage of networks in the state file, as rows of its table of settings.

The host's own networks also have a copy in the run directory, which lasts until a reboot, as
containers do. The copy keeps running containers isolated if the state file is lost or replaced by
an older one.

Ref: docs/protocol/networks.md#stored-state.
"""

from __future__ import annotations

import base64
import logging
import sqlite3
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr
from weftnet.mesh.gossip.table import Record
from weftnet.networks.core import Changes, OwnClaim, Stored
from weftnet.networks.wire import CODEC, Value
from weftnet.state.store import SET_SETTING, StateStore
from weftnet.state.table import Table, json_table

log = logging.getLogger(__name__)

_OWN: Final = "networks:own:"
_RECORD: Final = "networks:record:"
_UNAWARE: Final = "networks:old"


class NetworkStore:
    """The networks in a state file. Methods block, and raise ConfigError if the disk fails."""

    def __init__(self, state: StateStore, copy: Path | None = None) -> None:
        self._state = state
        self._copy = copy
        self._own = json_table(state, _OWN, OwnClaim)
        #: The networks that were restored from the copy. If the disk is full, the state file does
        #: not have them yet.
        self._recovered: dict[str, OwnClaim] = {}
        self._records = Table(state, _RECORD, _encode_record, _decode_record)

    def recover(self, in_use: Collection[Cidr]) -> None:
        """Restore the networks that only the copy has, if containers still use their subnets."""
        copied: list[OwnClaim] = []
        if self._copy is not None:
            with suppress(OSError, ValueError, msgspec.DecodeError):
                copied = msgspec.json.decode(self._copy.read_bytes(), type=list[OwnClaim])
        for each in copied:
            key, network = each.claim.key, each.claim.settings
            if network.subnet in in_use and key not in self._own.texts():
                self._recovered[key] = each
                self._state.set_or_defer(_OWN + key, msgspec.json.encode(each).decode())
                log.warning("network restored to the state file", extra=kv(name=network.name))
        if not self._state.write_error:
            self._write_copy()

    def own_claims(self) -> list[OwnClaim]:
        """Read this host's own networks."""
        return list((self._recovered | self._own.load(self._refuse_damage)).values())

    def _refuse_damage(self, _key: str, err: Exception) -> None:
        """Raise ConfigError, since starting without a damaged claim would end its isolation."""
        raise ConfigError(
            f"--db-prefix: a network in {self._state.path} is damaged: {err}; "
            "move the file away to start afresh"
        ) from err

    def load(self) -> Stored:
        """Read the whole stored state. Damaged data is skipped if the peers can send it again."""
        stored = Stored(self.own_claims())
        stored.records.extend(filter(CODEC.is_durable, self._records.load().values()))
        with suppress(ValueError, msgspec.DecodeError):
            nicks = msgspec.json.decode(self._state.setting(_UNAWARE) or "{}", type=dict[str, str])
            stored.unaware.update((PeerName.parse(name), nick) for name, nick in nicks.items())
        return stored

    def save(
        self,
        changes: Changes,
        records: Mapping[bytes, Record[Value] | None],
        unaware: Mapping[PeerName, str],
    ) -> None:
        """Write changed claims and records, and the unaware peers, in one transaction."""
        nicks = {str(name): nick for name, nick in unaware.items()}

        def write(connection: sqlite3.Connection) -> None:
            self._own.write(connection, changes)
            self._records.write(connection, {key.hex(): each for key, each in records.items()})
            if nicks:
                connection.execute(SET_SETTING, (_UNAWARE, msgspec.json.encode(nicks).decode()))
            else:
                connection.execute("DELETE FROM setting WHERE key = ?", (_UNAWARE,))

        self._state.commits.write(write)
        self._recovered = {}
        if changes:
            self._write_copy()

    def _write_copy(self) -> None:
        if self._copy is None:
            return
        try:
            if claims := self._own.texts().values():
                self._copy.parent.mkdir(parents=True, exist_ok=True)
                replace_file(self._copy, f"[{','.join(claims)}]".encode())
            else:
                self._copy.unlink(missing_ok=True)
        except OSError as err:
            log.warning("cannot write the copy of the networks", extra=kv(err=str(err)))


def _encode_record(record: Record[Value]) -> str:
    return base64.b64encode(record.encode()).decode()


def _decode_record(text: str) -> Record[Value]:
    if (record := CODEC.decode_record(base64.b64decode(text))) is None:
        raise ValueError("not a record")
    return record
