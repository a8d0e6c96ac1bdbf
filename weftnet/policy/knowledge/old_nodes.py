"""What nodes of releases without the feature ``WeftWithdrawals`` need from the others.

Such an *old node* lets an unattributed address pass its Deny rules, and deletes the connections of
a reused one only on request. So a new pod still waits for the confirmations of old nodes, and
theirs are confirmed. They do not read hosts' addresses from the Nodes, so these are broadcast.
Without old nodes nothing is sent.

Source of truth: docs/reference/policy.md#from-the-first-packet.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Notification, Trigger
from weftnet.mesh.gossip.gossip import Blobs
from weftnet.mesh.interface import GossipChannel
from weftnet.policy.knowledge.aliases import Host
from weftnet.policy.knowledge.announcements import Announcement, encode, encode_confirmation
from weftnet.policy.knowledge.pod_addresses import Attached

log = logging.getLogger(__name__)

FEATURE: Final = "WeftWithdrawals"
#: How long a pod's start waits for old nodes.
CONFIRM_S: Final = 3.0
#: Interval at which old nodes repeat their hosts' addresses, and expect ours.
REPEAT_S: Final = 60.0
_RECHECK_S: Final = 0.1
_OWED_MAX: Final = 4096
_ADDRESSES_MAX: Final = 64


class OldNodes:
    """The exchange with old nodes; ``peers`` returns the reachable peers that may be such."""

    def __init__(self, gossip: GossipChannel, peers: Callable[[], frozenset[PeerName]]) -> None:
        self._gossip = gossip
        self._peers = peers
        self._number = 0
        self._missing: dict[int, set[PeerName]] = {}
        #: Peers that have missed a request, such as Weave Net. They delay one pod, not all.
        self._silent: set[PeerName] = set()
        self._confirmed = Notification()
        self._owed: deque[tuple[PeerName, int, list[str]]] = deque(maxlen=_OWED_MAX)
        self._asked = Trigger()
        self._heard_at = self._sent_at = -math.inf
        self._sent: Host | None = None

    def receive(self, found: Announcement, source: PeerName | None, now: float) -> None:
        """Handle an old node's message."""
        self._heard_at = now
        if found.request and source is not None:
            addresses = [address for address, _, _ in found.claims()][:_ADDRESSES_MAX]
            self._owed.append((source, found.request, addresses))
            self._asked.set()

    def repeat_host(self, host: Host, now: float) -> None:
        """Broadcast this host's addresses if old nodes are there, and lack or may forget them."""
        is_due = host != self._sent or now - self._sent_at >= REPEAT_S
        if is_due and all(host) and (now - self._heard_at < 3 * REPEAT_S or self._is_new(host)):
            self._sent, self._sent_at = host, now
            self._gossip.broadcast(Blobs(tuple(encode((), *host))))

    def _is_new(self, host: Host) -> bool:
        """Return whether old nodes that have not been heard yet may lack these addresses."""
        return host != self._sent and bool(self._peers())

    async def confirm(self, apply: Callable[[list[str]], Awaitable[None]]) -> None:
        """Confirm requests, each after ``apply`` for its addresses, until cancelled."""
        while True:
            await self._asked.wait()
            owed = [self._owed.popleft() for _ in range(len(self._owed))]
            await apply([address for _, _, addresses in owed for address in addresses])
            for peer, number, _ in owed:
                self._gossip.send(peer, encode_confirmation(number))

    async def until_confirmed(self, pods: Iterable[Attached]) -> None:
        """Wait until old nodes have their rules for these pods, but at most CONFIRM_S."""
        self._silent &= (peers := self._peers())
        if not peers:
            return
        number = self._number = self._number + 1
        missing = self._missing[number] = set(peers - self._silent)
        try:
            self._gossip.broadcast(Blobs(tuple(encode(pods, request=number))))
            with anyio.move_on_after(CONFIRM_S):
                while not missing.isdisjoint(self._peers()):  # a peer may turn out not to be old
                    with anyio.move_on_after(_RECHECK_S):
                        await self._confirmed.wait()
                return
        finally:
            del self._missing[number]
        self._silent |= missing
        named = ", ".join(map(str, sorted(missing)[:5]))
        log.warning("new pod not confirmed by peers", extra=kv(count=len(missing), peers=named))

    def on_confirmation(self, peer: PeerName, number: int) -> None:
        """Record a peer's confirmation."""
        self._silent.discard(peer)
        self._missing.get(number, set()).discard(peer)
        self._confirmed.notify_all()
