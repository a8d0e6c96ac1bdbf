"""NameStore keeps this host's DNS names in the state file, as one setting for each owner.

The setting's key is ``names:OWNER``, where the owner is usually a container's ID. The first line of
its value is ``attached`` if this node has attached the container, and else ``other``. The remaining
lines have these forms:

- ``NAME ADDRESS``: a full name in the domain.
- ``alias NAME ADDRESS``: a name outside the domain.
- ``by-endpoint``: the runtime names each of the container's interfaces separately.
- ``primary NAME``: the name that reverse lookups return.
- ``unready``: the container cannot serve clients.

The settings ``holder:NAME NETWORK`` have the standings of :mod:`weftnet.nameserver.holders`.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final

from weftnet.mesh.gossip.dns_wire import parse_address
from weftnet.nameserver.holders import Standing
from weftnet.nameserver.registry import OwnedNames, Row
from weftnet.state.store import StateStore
from weftnet.state.table import Table, json_table

_PREFIX: Final = "names:"
_ATTACHED: Final = "attached"
_PRIMARY: Final = "primary"
_ALIAS: Final = "alias "
_BY_ENDPOINT: Final = "by-endpoint"
_UNREADY: Final = "unready"


class NameStore:
    """The names in a state file. A write returns when it is on disk."""

    def __init__(self, state: StateStore) -> None:
        self._table = Table(state, _PREFIX, _encode, _decode)
        self.standings = json_table(state, "holder:", Standing)

    def load(self) -> dict[str, OwnedNames]:
        """Return the names of all owners; a line that is not valid is left out.

        Raises:
            ConfigError: the file cannot be read.
        """
        return self._table.load()

    async def save(
        self,
        changes: Mapping[str, OwnedNames | None],
        standings: Mapping[str, Standing | None] | None = None,
    ) -> None:
        """Write changed owners and standings, and delete those that are None.

        Raises:
            StateWriteError: the disk write failed; nothing was changed.
        """
        if standings:
            await self.standings.commit(standings)
        if changes:
            await self._table.commit(changes)


def _encode(owned: OwnedNames) -> str:
    lines = [
        f"{'' if name.endswith('.') else _ALIAS}{name} {ip_address(address)}"
        for name, address in sorted(owned.rows)
    ]
    lines += [_BY_ENDPOINT] if owned.by_endpoint else []
    lines += [] if owned.is_ready else [_UNREADY]
    lines += [f"{_PRIMARY} {owned.primary}"] if owned.primary else []
    return "\n".join((_ATTACHED if owned.is_attached else "other", *lines))


def _decode(text: str) -> OwnedNames:
    kind, *lines = text.split("\n")
    rows, primary = set(), ""
    for line in lines:
        hostname, _, address = line.removeprefix(_ALIAS).partition(" ")
        if line.startswith(f"{_PRIMARY} "):  # This cannot be a full name, which ends in a dot.
            primary = address
        elif (number := parse_address(address)) is not None:
            rows.add(Row(hostname, number))
    return OwnedNames(
        rows, kind == _ATTACHED, primary, _BY_ENDPOINT in lines, _UNREADY not in lines
    )
