"""Keeps network policy safe in a cluster that still has nodes of earlier Weftnet releases.

An *old node* is one that lacks the mesh feature ``WeftWithdrawals``. It differs in three ways:

- Its Deny rules do not match an address until it knows which pod has that address.
- It deletes the conntrack entries of a reused address only when another node asks it to.
- It does not read the hosts' addresses in the pod network from the Node objects.

Because of the first two, a new pod waits until all old nodes have confirmed it, and this node
confirms the new pods of old nodes in turn. Because of the third, this node broadcasts its host's
addresses. If the cluster has no old nodes, none of these messages is sent.

Ref: docs/reference/policy.md#from-the-first-packet.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.gossip.gossip import Blobs
from weftnet.mesh.interface import GossipChannel
from weftnet.policy.knowledge.aliases import Host
from weftnet.policy.knowledge.announcements import Announcement, encode
from weftnet.policy.knowledge.confirmations import Confirmations
from weftnet.policy.knowledge.pod_addresses import Attached

#: Interval at which old nodes repeat their hosts' addresses. They expect the same of this node.
REPEAT_S: Final = 60.0
_ADDRESSES_MAX: Final = 64


class OldNodes:
    """The messages to and from old nodes. ``peers`` returns the reachable peers that may be old."""

    def __init__(
        self,
        gossip: GossipChannel,
        confirmations: Confirmations,
        peers: Callable[[], frozenset[PeerName]],
    ) -> None:
        self._gossip = gossip
        self._confirmations = confirmations
        self._peers = peers
        self._received_at = self._sent_at = -math.inf
        self._sent: Host | None = None

    def receive(self, found: Announcement, source: PeerName | None, now: float) -> None:
        """Handle an old node's message."""
        self._received_at = now
        if found.request and source is not None:
            addresses = [address for address, _, _ in found.claims()][:_ADDRESSES_MAX]
            self._confirmations.owe(source, found.request, addresses)

    def repeat_host(self, host: Host, now: float) -> None:
        """Broadcast this host's addresses if old nodes exist, and a change or repetition is due."""
        is_due = host != self._sent or now - self._sent_at >= REPEAT_S
        if is_due and all(host) and (now - self._received_at < 3 * REPEAT_S or self._is_new(host)):
            self._sent, self._sent_at = host, now
            self._gossip.broadcast(Blobs(tuple(encode((), *host))))

    def _is_new(self, host: Host) -> bool:
        """Return whether these addresses are unsent, and a reachable peer may be an old node."""
        return host != self._sent and bool(self._peers())

    async def until_confirmed(self, pods: Iterable[Attached]) -> None:
        """Wait, with a timeout, until old nodes have their rules for these pods."""

        def send(number: int) -> None:
            self._gossip.broadcast(Blobs(tuple(encode(pods, request=number))))

        await self._confirmations.request("new pod", self._peers, send)
