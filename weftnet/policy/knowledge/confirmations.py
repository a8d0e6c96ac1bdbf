"""Lets a node wait until other nodes confirm that they have applied a change to their policy rules.

The node sends the change with a request number, and each peer replies with that number. The start
of a container waits for these replies in two cases: nodes of earlier releases must learn of a new
pod, and all nodes must learn of a new address in the pods' range that does not belong to a pod.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Notification, Trigger
from weftnet.mesh.interface import GossipChannel
from weftnet.policy.knowledge.announcements import encode_confirmation

log = logging.getLogger(__name__)

#: How long the start of a pod or container waits for other nodes.
CONFIRM_S: Final = 3.0
_RECHECK_S: Final = 0.1
_OWED_MAX: Final = 4096


class Confirmations:
    """Sends this node's requests for confirmation, and confirms the requests of other nodes."""

    def __init__(self, gossip: GossipChannel) -> None:
        self._gossip = gossip
        self._number = 0
        self._missing: dict[int, set[PeerName]] = {}
        #: Subject of a request, such as "new pod" → the peers that have failed to confirm such a
        #: request in time. Later requests do not wait for these peers until they respond again, so
        #: that a silent peer delays only one container's start.
        self._silent = defaultdict[str, set[PeerName]](set)
        self._confirmed = Notification()
        self._owed: deque[tuple[PeerName, int, list[str]]] = deque(maxlen=_OWED_MAX)
        self._asked = Trigger()

    def owe(self, peer: PeerName, number: int, addresses: list[str]) -> None:
        """Queue a peer's request, with the addresses whose conntrack entries must be deleted."""
        self._owed.append((peer, number, addresses))
        self._asked.set()

    async def confirm(self, apply: Callable[[list[str]], Awaitable[None]]) -> None:
        """Await ``apply`` for the addresses of queued requests, then confirm; until cancelled."""
        while True:
            await self._asked.wait()
            owed = [self._owed.popleft() for _ in range(len(self._owed))]
            await apply([address for _, _, addresses in owed for address in addresses])
            for peer, number, _ in owed:
                self._gossip.send(peer, encode_confirmation(number))

    async def request(
        self, subject: str, peers: Callable[[], frozenset[PeerName]], send: Callable[[int], None]
    ) -> None:
        """Call ``send`` with a new number, and wait up to CONFIRM_S for ``peers`` to confirm it."""
        silent = self._silent[subject]
        silent &= (asked := peers())
        if not asked:
            return
        number = self._number = self._number + 1
        missing = self._missing[number] = set(asked - silent)
        try:
            send(number)
            with anyio.move_on_after(CONFIRM_S):
                while not missing.isdisjoint(peers()):  # the set of peers may shrink meanwhile
                    with anyio.move_on_after(_RECHECK_S):
                        await self._confirmed.wait()
                return
        finally:
            del self._missing[number]
        silent |= missing
        named = ", ".join(map(str, sorted(missing)[:5]))
        log.warning("%s not confirmed by peers", subject, extra=kv(count=len(missing), peers=named))

    def on_confirmation(self, peer: PeerName, number: int) -> None:
        """Record a peer's confirmation."""
        for each in self._silent.values():
            each.discard(peer)
        if (missing := self._missing.get(number)) is not None:
            missing.discard(peer)
            if not missing:
                self._confirmed.notify_all()
