"""Installs renewed keys in the data path, for one connection or direct path.

:mod:`weftnet.crypto.renewal` is the Sans-IO state machine of the key renewal. This module wraps its
messages in special frames, and gives its keys to the C data path. The two routers renew the key
between themselves. Control takes no part, and never learns a renewed key.

A *forwarder* is the data path's state for one peer. During a renewal it has two keys. It sends with
the *current* key, and also accepts datagrams that were encrypted with the *spare* key.

Ref: docs/protocol/members.md#key-renewal.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import Renewal, filler_key
from weftnet.crypto.sealed import Progress, progress, resume, set_key, set_spare_key, swap_keys
from weftnet.native import lib
from weftnet.native.datapath import Datapath, Event

_RENEWED: Final = COUNTER_NAMES.index(Counter.KEYS_RENEWED)
_EXPIRED: Final = COUNTER_NAMES.index(Counter.KEYS_EXPIRED)


class HandedKeys(msgspec.Struct, frozen=True):
    """The state of a renewal in a handover, with the spare key's sequence numbers."""

    renewal: Renewal
    spare_used: Progress | None


class ForwarderKeys:
    """The keys of one forwarder. The current key of ``renewal`` must already be installed.

    ``uid`` is the UID of the connection or direct path.
    """

    def __init__(self, datapath: Datapath, forwarder: int, uid: int, renewal: Renewal) -> None:
        self.renewal = renewal
        self._datapath = datapath
        self._forwarder = forwarder
        self._uid = uid
        #: The numbers of the keys in the data path, the current one first.
        self.installed: tuple[int, ...] = (renewal.current.number,)
        #: The renewal neither sends nor accepts messages before this time.
        self.paused_until = -math.inf
        self._has_expired = False

    @property
    def deadline(self) -> float:
        """The time at which :meth:`timeout` or :meth:`expire` is due."""
        return min(max(self.renewal.deadline, self.paused_until), self.expires_at)

    @property
    def expires_at(self) -> float:
        """The time at which the caller must call :meth:`expire`, or remove the forwarder."""
        return math.inf if self._has_expired else self.renewal.expires_at

    def receive(self, event: Event, now: float) -> bytes:
        """Handle a special frame with a renewal message; return the reply, or b"" for none."""
        if event.uid != self._uid or now < self.paused_until:
            return b""
        message = self.renewal.receive(event.renewal, now)
        self._install()
        return self._frame(message)

    def timeout(self, now: float) -> bytes:
        """Advance the renewal at its deadline; return the frame to send, or b"" for none."""
        if now < self.paused_until:
            return b""
        message = self.renewal.timeout(now)
        self._install()
        return self._frame(message)

    def expire(self) -> None:
        """Replace all keys by a random key, so that neither end can decrypt the other's frames."""
        for key in self.renewal.accepted:
            key.wipe()
        self.renewal.spare, self.paused_until, self._has_expired = None, math.inf, True
        with self._datapath.held():
            set_key(self._datapath, self._forwarder, Cipher.SECRETBOX, filler_key(), outbound=True)
        self._datapath.count(_EXPIRED, 1)

    def hand_over(self) -> HandedKeys:
        """Return the state for the successor. This router must not send anything afterwards."""
        used = None
        if self.renewal.spare is not None:
            swap_keys(self._datapath, self._forwarder)
            used = progress(self._datapath, self._forwarder)
            swap_keys(self._datapath, self._forwarder)
        return HandedKeys(self.renewal, used)

    def take_over(self, handed: HandedKeys) -> None:
        """Continue the predecessor's renewal. Call this before the router begins to forward."""
        self.renewal, self.installed = handed.renewal, (handed.renewal.current.number,)
        self._install()
        if handed.spare_used is not None:
            swap_keys(self._datapath, self._forwarder)
            resume(self._datapath, self._forwarder, handed.spare_used)
            swap_keys(self._datapath, self._forwarder)

    def _install(self) -> None:
        """Apply one step of the renewal to the data path.

        A step adds a spare key, switches to the spare key, does both, or drops the old key.
        """
        datapath, forwarder, keys = self._datapath, self._forwarder, self.renewal.accepted
        before, self.installed = self.installed, tuple(key.number for key in keys)
        if before == self.installed:
            return
        with datapath.held():
            if len(before) != len(keys):
                added = next((key for key in keys if key.number not in before), None)
                set_spare_key(datapath, forwarder, added)
            if before[0] != self.installed[0]:
                swap_keys(datapath, forwarder)
                datapath.count(_RENEWED, 1)

    def _frame(self, message: bytes) -> bytes:
        return message and bytes(lib.WN_ETH_LEN) + self._uid.to_bytes(8, "big") + message
