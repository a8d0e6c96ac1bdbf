"""Saves the addresses that pods have resolved by DNS, so that they stay allowed after a restart.

The file has one JSON value on each line: a header, and then the entries in the order in which they
changed. Appended lines are not synced to disk. They must survive the end of this process, but not a
crash of the host, because the pods end with the host. Times are from the monotonic clock, so the
entries of an earlier boot are ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.log import kv
from weftnet.linux.boot import boot_id
from weftnet.policy.domains.learned import Entry
from weftnet.policy.domains.resolvers import Resolvers
from weftnet.policy.rules.addresses import canonical_address, families_of
from weftnet.policy.saved_file import SavedFile

log = logging.getLogger(__name__)

FILE: Final = "policy-domains.state"
#: The file is compacted when it has this many lines more than twice the number of live entries.
_SLACK: Final = 1000
_encoder: Final = msgspec.json.Encoder()


class _Header(msgspec.Struct):
    boot: str
    resolvers: Resolvers


class Journal:
    """The journal file in ``directory``. All methods block, and log errors instead of raising."""

    def __init__(self, directory: Path, socket: Path | None = None) -> None:
        self._file = SavedFile(directory / FILE, socket)
        #: The resolvers in the file's header. None means that the file must be rewritten entirely.
        self._resolvers: Resolvers | None = None
        self._lines = 0
        self._problem = ""

    def load(self) -> tuple[Resolvers, list[Entry]]:
        """Return the resolvers and entries of the last run, up to the first damaged line."""
        resolvers, entries, path = Resolvers(), [], self._file.current
        try:
            with suppress(FileNotFoundError):
                header_line, _, entry_lines = path.read_bytes().partition(b"\n")
                header = msgspec.json.decode(header_line, type=_Header)
                for address, _port in header.resolvers.all:
                    _check(address)
                resolvers = header.resolvers
                for line in entry_lines.splitlines() if header.boot == boot_id() else ():
                    entry = msgspec.json.decode(line, type=Entry)
                    _check(entry.pod, entry.address)
                    entries.append(entry)
        except (OSError, msgspec.DecodeError, ValueError, RecursionError) as err:
            log.warning("cannot read learned addresses", extra=kv(file=path, err=str(err)))
        return resolvers, entries

    def needs_rewrite(self, resolvers: Resolvers, live: int) -> bool:
        """Return whether the file should be written anew, given the number of live entries."""
        return resolvers != self._resolvers or self._lines > 2 * live + _SLACK

    def write(self, entries: Sequence[Entry], resolvers: Resolvers | None = None) -> None:
        """Append entries; with ``resolvers``, replace the whole file."""
        lines = _encoder.encode_lines(entries)
        try:
            if resolvers is None:
                with self._file.current.open("ab") as file:
                    file.write(lines)
                self._lines += len(entries)
            else:
                header = _encoder.encode_lines([_Header(boot_id(), resolvers)])
                self._file.replace(header + lines)
                self._resolvers, self._lines = resolvers, len(entries)
        except OSError as err:
            if str(err) != self._problem:
                log.warning("cannot save learned addresses", extra=kv(err=str(err)))
            self._resolvers, self._problem = None, str(err)


def _check(*addresses: str) -> None:
    """Raise ValueError unless these are addresses of one family."""
    if not all(map(canonical_address, addresses)) or len(families_of(addresses)) > 1:
        raise ValueError("an address is not valid")
