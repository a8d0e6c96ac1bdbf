"""Release, at the node's start, of addresses that CNI allocated to containers which are gone.

This happens before the node serves any call:

- An attachment whose interface is gone releases its host-local address.
- After a reboot, which a new boot id of the kernel shows, no container of any plugin is left. So
  all addresses that other plugins' containers had from ``weave-ipam`` or ``weft-host-local`` are
  free.

Source of truth: docs/protocol/cni.md#records, #host-local.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import NotHeldError, WeftError
from weftnet.base.log import kv
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.config import BUILT_IN_IPAM
from weftnet.cni.hostlocal.config import DEFAULT_DIRECTORY
from weftnet.cni.hostlocal.store import HostLocalStore
from weftnet.cni.ipams import HOST_LOCAL_TYPES
from weftnet.cni.records import AddressRecords
from weftnet.containers.records import Attachment, Key
from weftnet.host.files import HostFiles
from weftnet.ipam.addresses import Addresses
from weftnet.linux.boot import boot_id
from weftnet.state.store import SET_SETTING, StateStore

log = logging.getLogger(__name__)

_SETTING: Final = "boot"


class Leftovers:
    """The :class:`weftnet.containers.allocations.OtherIpams` of CNI.

    ``files`` translates paths of the host into those that this process sees.
    """

    def __init__(self, records: AddressRecords, state: StateStore, files: HostFiles) -> None:
        self._records = records
        self._state = state
        self._files = files
        self.idents = records.given.idents

    def serve(self, record: Attachment) -> bool:
        """Return whether an attachment has its addresses from another IPAM."""
        return CniRecord.of(record).ipam_type not in BUILT_IN_IPAM

    def release(self, gone: Iterable[Attachment]) -> set[Key]:
        """Release host-local addresses; return the keys of those that have to be tried again."""
        directories: dict[Path, set[Key]] = {}
        for record in gone:
            cni_record = CniRecord.of(record)
            if (
                cni_record.ipam_type in HOST_LOCAL_TYPES
            ):  # CNI records of older releases name no directory
                directory = Path(cni_record.directory or Path(DEFAULT_DIRECTORY, record.network))
                directories.setdefault(directory, set()).add(record.key)
        return self._release_all(directories)

    def release_standalone(self) -> None:
        """Release other plugins' ``weft-host-local`` addresses of earlier boots."""
        directories: dict[Path, set[Key]] = {}
        gone = [record for record in self._records.lent.all() if record.boot != boot_id()]
        for record in gone:
            key = (record.container, record.ifname)
            directories.setdefault(Path(record.directory), set()).add(key)
        failed = self._release_all(directories)
        for record in gone:
            if (record.container, record.ifname) not in failed:
                self._records.lent.remove(record.key)

    def _release_all(self, directories: dict[Path, set[Key]]) -> set[Key]:
        """Release the addresses of all keys; return the keys for which that failed."""
        failed: set[Key] = set()
        for directory, keys in directories.items():
            try:
                self._release(directory, keys)
            except (OSError, WeftError) as err:
                log.warning("cannot release addresses", extra=kv(directory=str(directory), err=err))
                failed |= keys
        return failed

    def _release(self, directory: Path, keys: set[Key]) -> None:
        store = HostLocalStore.open_existing(Path(self._files.path(str(directory))))
        if store is None:
            return
        with store:
            names = [name for name, *owner in store.records() if (*owner,) in keys]
            store.remove(names)
        log.info(
            "host-local addresses released", extra=kv(directory=str(directory), addrs=len(names))
        )

    def rebooted(self) -> bool:
        """Return whether the host has rebooted since the node's last run; False on the first run.

        Raises:
            ConfigError: the state file cannot be read.
        """
        return self._state.setting(_SETTING) not in (None, boot_id())

    def store_boot(self) -> None:
        """Record the id of this boot, once everything is released.

        Raises:
            ConfigError: the state file cannot be written.
        """
        if self._state.setting(_SETTING) != (boot := boot_id()):
            with self._state.change() as connection:
                connection.execute(SET_SETTING, (_SETTING, boot))

    async def release_recorded(self, addresses: Addresses) -> None:
        """Release the addresses that ``weave-ipam`` allocated to other plugins' containers."""
        for record in self._records.given.all():
            try:
                with suppress(NotHeldError):
                    await addresses.delete(record.ident)
                self._records.given.remove(record.key)
            except (OSError, WeftError) as err:
                log.warning("cannot release address", extra=kv(file=f"{record.key}.ipam", err=err))
