"""Lets a node wait until other nodes confirm that they have applied a change to their policy rules.

The node sends the change with a request number, and each peer replies with that number. The start
of a container that is not a pod waits for these replies, because all nodes must first learn that
its address, which lies in the pods' range, does not belong to a pod.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Notification, Trigger
from weftnet.mesh.interface import GossipChannel
from weftnet.policy.knowledge.announcements import encode_confirmation

log = logging.getLogger(__name__)

#: How long the start of a container waits for other nodes.
CONFIRM_S: Final = 3.0
_RECHECK_S: Final = 0.1
_OWED_MAX: Final = 4096


class Confirmations:
    """Sends this node's requests for confirmation, and confirms the requests of other nodes."""

    def __init__(self, gossip: GossipChannel) -> None:
        self._gossip = gossip
        self._number = 0
        self._missing: dict[int, set[PeerName]] = {}
        #: The peers that have failed to confirm a request in time. Later requests do not wait for
        #: these peers until they respond again, so that a silent peer delays only one start.
        self._silent: set[PeerName] = set()
        self._confirmed = Notification()
        self._owed: deque[tuple[PeerName, int]] = deque(maxlen=_OWED_MAX)
        self._asked = Trigger()

    def owe(self, peer: PeerName, number: int) -> None:
        """Queue a peer's request."""
        self._owed.append((peer, number))
        self._asked.set()

    async def confirm(self, apply: Callable[[], Awaitable[None]]) -> None:
        """Await ``apply`` for the queued requests, and then confirm them, until cancelled."""
        while True:
            await self._asked.wait()
            owed = [self._owed.popleft() for _ in range(len(self._owed))]
            await apply()
            for peer, number in owed:
                self._gossip.send(peer, encode_confirmation(number))

    async def request(
        self, peers: Callable[[], frozenset[PeerName]], send: Callable[[int], None]
    ) -> None:
        """Call ``send`` with a new number, and wait up to CONFIRM_S for ``peers`` to confirm it."""
        self._silent &= (asked := peers())
        if not asked:
            return
        number = self._number = self._number + 1
        missing = self._missing[number] = set(asked - self._silent)
        try:
            send(number)
            with anyio.move_on_after(CONFIRM_S):
                while not missing.isdisjoint(peers()):  # the set of peers may shrink meanwhile
                    with anyio.move_on_after(_RECHECK_S):
                        await self._confirmed.wait()
                return
        finally:
            del self._missing[number]
        self._silent |= missing
        named = ", ".join(map(str, sorted(missing)[:5]))
        log.warning("new address not confirmed by peers", extra=kv(count=len(missing), peers=named))

    def on_confirmation(self, peer: PeerName, number: int) -> None:
        """Record a peer's confirmation."""
        self._silent.discard(peer)
        if (missing := self._missing.get(number)) is not None:
            missing.discard(peer)
            if not missing:
                self._confirmed.notify_all()
