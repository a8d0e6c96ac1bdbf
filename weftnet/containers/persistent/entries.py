"""The stored entries of persistent attachments, which the node restores when a container restarts.

An entry has the data that restoring needs in addition to the attachment's record. Each entry is
stored as JSON in the setting ``lasting:CONTAINER:IFNAME`` of the state file.
"""

from __future__ import annotations

import logging
from ipaddress import ip_interface
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.log import kv
from weftnet.containers.liveness.origins import Origin
from weftnet.containers.persistent.hosts_file import HostsOptions
from weftnet.containers.records import Attachment, Key
from weftnet.state.store import StateStore
from weftnet.state.table import json_table

log = logging.getLogger(__name__)

_PREFIX: Final = "lasting:"


class PersistentEntry(msgspec.Struct, frozen=True):
    """The entry of a persistent attachment.

    ``mtu`` is the MTU that the user chose. ``aliases`` are the container's DNS names other than its
    own name, or None if the container is not to be in DNS. ``mac`` and ``addresses`` are copies
    from the record, because the record lacks them while a new interface is being created.
    """

    origin: Origin
    mac: str
    addresses: tuple[str, ...]
    mtu: int | None = None
    hosts: HostsOptions | None = None
    aliases: tuple[str, ...] | None = None
    default_route: bool = True

    def following(self, record: Attachment) -> PersistentEntry:
        """Return this entry with the MAC and IP addresses of a finished record."""
        return replace(self, mac=record.mac, addresses=tuple(map(str, record.addresses)))

    def revived(self, record: Attachment) -> Attachment:
        """Convert a record whose interface is missing into the record of a stopped container."""
        # after a reboot, the old path and inode may be those of another namespace
        record = replace(record, netns="", netns_id=None)
        if record.addresses:
            return record
        return replace(record, mac=self.mac, addresses=tuple(map(ip_interface, self.addresses)))


class EntryStore:
    """The entries in the state file. Methods raise ConfigError if the disk fails."""

    def __init__(self, state: StateStore) -> None:
        self._table = json_table(state, _PREFIX, PersistentEntry)

    def load(self) -> dict[Key, PersistentEntry]:
        """Read all entries; one that is not valid is left out."""
        found = {}
        for key, entry in self._table.load(_log_damage).items():
            container, _, ifname = key.partition(":")
            try:
                for address in entry.addresses:
                    ip_interface(address)
            except ValueError as err:
                _log_damage(_PREFIX + key, err)
            else:
                found[container, ifname] = entry
        return found

    async def put(self, key: Key, entry: PersistentEntry | None) -> None:
        """Write an entry, or delete it if ``entry`` is None."""
        await self._table.commit({":".join(key): entry})


def _log_damage(setting: str, err: Exception) -> None:
    log.warning("damaged setting ignored", extra=kv(key=setting, err=err))
