"""The choice, for each connection, between host keys and the earlier protocol. Sans-IO.

A *locked* network accepts only hosts whose key is in the member list. So it uses only protocol
version 3, which has host keys. While a network is unlocked, member lists may differ or be missing,
so no connection may depend on them:

- If a dialer's key is refused, or it refuses the other end's key, it dials again at once without
  host keys.
- If two members are connected by an earlier version, the dialer *upgrades* the connection: it makes
  a second one with host keys, which replaces the first only if its handshake succeeds. A node
  upgrades one connection at a time.

A revoked host stops dialling an address if that address has refused it, and if its own list also
says that it is revoked. Both conditions are needed. So a refusal by a single peer cannot cut the
host off from the other peers, and nor can a revocation that only the host's own list contains. A
change of the list, ``weft connect`` and a restart each allow another attempt.

Ref: docs/protocol/members.md#versions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.connection.close_reason import CloseReason, Closure, Redial
from weftnet.mesh.connection.connection import Connection, ConnectionState
from weftnet.mesh.connection.intro import VERSION_KEYLESS, VERSION_KEYS
from weftnet.mesh.connection.key_handshake import Keyless, Roster
from weftnet.mesh.dialer import Attempt
from weftnet.mesh.options import MeshOptions

#: Pause between two upgrades, in which the routes settle.
UPGRADE_INTERVAL_S: Final = 0.2
#: The first and the longest pause after a failed upgrade. Each pause is twice the previous one.
RETRY_S: Final = 1.0, 60.0
#: The close reasons of a connection that the peer has refused. The first occurs on a connection
#: with host keys, and the second on a connection without them.
_REFUSALS: Final = (CloseReason.NOT_A_MEMBER, CloseReason.CLOSED_BY_PEER)


class HostKeys:
    """The member list of this router, if it has one, and its consequences for connections."""

    def __init__(self, options: MeshOptions) -> None:
        self.options = options
        self.roster: Roster | None = None
        #: The addresses whose next attempt is made without host keys.
        self._fallbacks: set[str] = set()
        #: The addresses whose last attempt failed because a key was refused.
        self._refused: set[str] = set()
        #: For each connection, the time of the next attempt to upgrade it, and the next pause.
        self._retries: dict[int, tuple[float, float]] = {}
        self._is_upgrading = False

    @property
    def is_member(self) -> bool:
        """True if this host's own key is listed."""
        roster = self.roster
        return roster is not None and not roster.refusal(self.options.name, roster.key.public)

    @property
    def accepts_keyless(self) -> bool:
        """True if peers may connect by the earlier versions, with the password if there is one."""
        keyless = Keyless.ALL if self.roster is None else self.roster.keyless
        return keyless is Keyless.ALL or (
            keyless is Keyless.PASSWORD and bool(self.options.password)
        )

    def versions(self, attempt: Attempt | None = None) -> tuple[int, int]:
        """Return the lowest and highest version to speak, in general or on a given ``attempt``."""
        if not self.accepts_keyless or (attempt is not None and attempt.is_upgrade):
            return VERSION_KEYS, VERSION_KEYS
        falls_back = attempt is not None and attempt.addr in self._fallbacks
        highest = VERSION_KEYS if self.is_member and not falls_back else VERSION_KEYLESS
        return VERSION_KEYLESS, highest

    def refusal(self, connection: Connection, name: PeerName) -> Closure | None:
        """Return why a connection to the peer ``name`` must end; None if it may stay."""
        if (roster := self.roster) is None:
            return None
        if connection.peer_key:
            text = roster.refusal(name, connection.peer_key)
        elif name in roster.revoked:
            text = f"{name} is revoked"
        elif self.accepts_keyless:
            return None
        elif roster.has_key(name):
            return Closure(CloseReason.LOCKED)
        else:
            text = f"{name} has no host key, and the network is locked"
        return Closure(CloseReason.NOT_A_MEMBER, text) if text else None

    def roster_changed(self) -> set[str]:
        """Forget the failures, whose cause may be gone; return the addresses to dial again."""
        refused, self._refused = self._refused, set()
        self._fallbacks.clear()
        self._retries.clear()
        return refused

    def closed(self, connection: Connection, closure: Closure) -> Redial | None:
        """Handle the end of a connection; return when to dial again, if the keys decide that."""
        self._retries.pop(connection.ident, None)
        if connection.is_second or (addr := connection.target) is None or not self.roster:
            return None
        if closure.reason in _REFUSALS and self.roster.has_ended:
            self._refused.add(addr)
            return Redial.NEVER
        is_refused = closure.reason is CloseReason.NOT_A_MEMBER and not connection.registered
        if is_refused:
            self._refused.add(addr)
        if addr in self._fallbacks:
            self._fallbacks.remove(addr)
        elif is_refused and connection.speaks_keys and self.accepts_keyless:
            self._fallbacks.add(addr)
        return Redial.NOW if addr in self._fallbacks else None

    def next_upgrade(self, connections: Iterable[Connection], now: float) -> Attempt | float:
        """Return the next attempt to upgrade a connection, or else the time to call this again."""
        if self._is_upgrading or (roster := self.roster) is None or not self.is_member:
            return math.inf
        due = math.inf
        for each in connections:
            if (
                each.peer_key
                or each.target is None
                or each.state is not ConnectionState.ESTABLISHED
            ):
                continue
            if each.peer is None or not roster.has_key(each.peer.name):
                continue
            at, pause_s = self._retries.get(each.ident, (now, RETRY_S[0]))
            if at <= now:
                self._retries[each.ident] = now + pause_s, min(2 * pause_s, RETRY_S[1])
                self._is_upgrading = True
                return Attempt(each.target, configured=False, is_upgrade=True)
            due = min(due, at)
        return due

    def upgrade_ended(self) -> None:
        """Note that the attempt of :meth:`next_upgrade` has succeeded or failed."""
        self._is_upgrading = False
