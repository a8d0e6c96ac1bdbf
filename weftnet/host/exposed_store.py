"""What a reboot would lose of exposed addresses, and the allocator's records do not say.

These are IPv6 addresses that are not mapped, and the choice not to masquerade.

Source of truth: docs/protocol/bridge.md#exposed-addresses.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from ipaddress import ip_interface
from typing import Final

import anyio.to_thread
import msgspec

from weftnet.base.ip import Family, Interface
from weftnet.base.log import kv
from weftnet.state.store import SET_SETTING, StateStore

log = logging.getLogger(__name__)

_SETTING: Final = "exposed"


class ExposedStore:
    """The setting in ``state``, if there is one. Changes raise StateWriteError."""

    def __init__(self, state: StateStore | None) -> None:
        self._state = state
        #: Whether each address is masqueraded. A number stands for its mapped address, too.
        self.entries: Mapping[Interface, bool] = {}
        if state is not None and (text := state.setting(_SETTING)):
            try:
                stored = msgspec.json.decode(text, type=dict[str, bool])
                self.entries = {ip_interface(key): value for key, value in stored.items()}
            except (msgspec.DecodeError, ValueError) as err:
                log.warning("cannot read the exposed addresses", extra=kv(err=err))

    async def put(self, address: Interface, *, masquerade: bool) -> None:
        """Store how an address is exposed."""
        if masquerade and Family.of(address) is Family.IPV4:
            await self.discard(address)
        else:
            await self._replace({**self.entries, address: masquerade})

    async def discard(self, *addresses: Interface) -> None:
        """Forget these addresses."""
        await self._replace({key: one for key, one in self.entries.items() if key not in addresses})

    async def _replace(self, entries: Mapping[Interface, bool]) -> None:
        if self._state is not None and entries != self.entries:
            await anyio.to_thread.run_sync(_write, self._state, entries)
        self.entries = entries


def _write(state: StateStore, entries: Mapping[Interface, bool]) -> None:
    text = msgspec.json.encode({str(key): value for key, value in entries.items()}).decode()
    with state.change() as connection:
        connection.execute(SET_SETTING, (_SETTING, text))
