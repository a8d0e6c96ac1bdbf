"""Reads the DNS responses in the netfilter queue, and decides when each passes. Sans-IO.

    queued ─▶ waiting ─▶ read ─▶ nothing new ────────────────────────▶ passes
       │         │         ├───▶ held ─▶ saved, and in the kernel ───▶ passes
       └─────────┴─────────┴──────┴───── beyond a limit, or too late ─▶ dropped

A response with new addresses is held until a *commit* has saved these addresses and allowed them in
the kernel. If that is not possible, the response is dropped. The pod then repeats its query, which
is better than caching an address that it cannot reach. If the addresses cannot be learned from a
TCP stream, the pod gets a reset instead, and connects again.

The pods are served in round-robin order, one packet each. A busy pod therefore delays each response
for another pod by at most one packet.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

from weftnet.linux.packet_filter.packet_queue import QueuedPacket, Verdict
from weftnet.policy.domains.learned import ENTRIES_MAX, LearnedAddresses
from weftnet.policy.domains.resolvers import Resolvers
from weftnet.policy.domains.responses import Resolution, decode_response
from weftnet.policy.domains.transport import (
    Packet,
    Reassembler,
    decode_packet,
    encode_reset,
    whole_messages,
)

#: A response that cannot pass within this time is dropped. Most resolvers have given up by then.
HOLD_S: Final = 5.0
#: Each pod may have QUEUED_MAX packets without a verdict. While all pods together have CROWDED or
#: more, the limit is QUEUED_SHARE, so that the kernel's queue keeps room for the other pods.
QUEUED_MAX, QUEUED_SHARE, CROWDED = 1024, 32, 16384
#: If the resolver runs on this host, each queued datagram still occupies its send buffer (208 KiB
#: by default). Once that buffer is full, the resolver blocks until half of it is free
#: (sock_def_write_space). A limit therefore applies to each pod whose queue has not been empty
#: for BURST_S. All such pods together may occupy only SEND_BUFFER_BYTES, which is less than half
#: of the buffer.
BURST_S, SEND_BUFFER_BYTES = 1.0, 96 << 10

#: A packet's ID in the queue, and the deadline after which it is dropped.
_Ticket = tuple[int, float]


class ResponseReader:
    """Parses queued DNS responses, adds their addresses to ``learned``, and issues the verdicts.

    ``namespace_at`` returns the namespace of the pod that has an address, "" if none has it.
    """

    def __init__(self, learned: LearnedAddresses, namespace_at: Callable[[str], str]) -> None:
        self._learned = learned
        self._namespace_at = namespace_at
        self.resolvers = Resolvers()
        #: Pod address → the TCP streams from resolvers to this pod.
        self._streams: dict[str, Reassembler] = {}
        #: Pod address → its unread packets, each with a flag that is true if this host sent it.
        self._waiting: dict[str, deque[tuple[_Ticket, Packet, bool]]] = {}
        #: Pod address → its packets that were read, each with the number of the commit it awaits.
        self._held: dict[str, deque[tuple[_Ticket, int]]] = {}
        #: Since when each pod has had unread packets without a break.
        self._busy_since: dict[str, float] = {}
        #: The number of the next commit.
        self._commit = 0
        #: Pod identity → a name and address that is not committed yet → the number of its commit.
        self._pending: dict[str, dict[tuple[str, str], int]] = {}
        self._is_commit_due = False
        self._verdicts: list[Verdict] = []
        #: Counters of packets: read, dropped for exceeding a limit, and dropped after HOLD_S.
        self.read = self.over_limit = self.late = 0

    @property
    def is_busy(self) -> bool:
        """True while packets wait for their turn."""
        return bool(self._waiting)

    @property
    def has_pending(self) -> bool:
        """True while the kernel may lack addresses that were learned."""
        return bool(self._pending)

    def keep(self, pods: Collection[str]) -> None:
        """Forget the TCP streams of all pods except those with these addresses."""
        self._streams = {pod: each for pod, each in self._streams.items() if pod in pods}

    def add(self, packets: Iterable[QueuedPacket], now: float) -> None:
        """Take packets from the kernel's queue."""
        total = sum(map(len, self._waiting.values())) + sum(map(len, self._held.values()))
        for each in packets:
            if (packet := decode_packet(each.data)) is None:
                self._verdicts.append(Verdict(each.id, passes=False))
                continue
            pod = packet.destination[0]
            own = len(self._waiting.get(pod, ())) + len(self._held.get(pod, ()))
            is_full = own >= (QUEUED_MAX if total < CROWDED else QUEUED_SHARE)
            is_local_udp = each.is_local and packet.sequence is None
            if is_full or (is_local_udp and self._fills_send_buffer(pod, now)):
                self._verdicts.append(Verdict(each.id, passes=False))
                self.over_limit += 1
                continue
            total += 1
            waiting = self._waiting.setdefault(pod, deque())
            waiting.append(((each.id, now + HOLD_S), packet, each.is_local))
            self._busy_since.setdefault(pod, now)

    def _fills_send_buffer(self, pod: str, now: float) -> bool:
        """Return whether a pod, busy for BURST_S or more, has used its send buffer share."""
        if now - self._busy_since.get(pod, now) < BURST_S:
            return False
        sharing = sum(now - since >= BURST_S for since in self._busy_since.values())
        used = sum(_truesize(packet) for _, packet, is_local in self._waiting[pod] if is_local)
        return used * sharing >= SEND_BUFFER_BYTES

    def take_turn(self, now: float) -> bool:
        """Read one packet of each pod; return whether a commit is needed."""
        self._is_commit_due = False
        for queues in (self._waiting, self._held):
            for queue in queues.values():
                while queue and queue[0][0][1] <= now:
                    self._verdicts.append(Verdict(queue.popleft()[0][0], passes=False))
                    self.late += 1
        for pod, waiting in list(self._waiting.items()):
            if waiting:
                self.read += 1
                self._read(*waiting.popleft(), now)
            if not waiting:
                del self._waiting[pod], self._busy_since[pod]
        return self._is_commit_due

    def _read(self, ticket: _Ticket, packet: Packet, is_local: bool, now: float) -> None:
        pod, source, is_tcp = packet.destination[0], packet.source, packet.sequence is not None
        streams = self._streams.setdefault(pod, Reassembler())
        counts = self.resolvers.trusts(source, self._namespace_at(source[0]), is_local=is_local)
        counts = counts and streams.follows(packet, now)
        messages = streams.handle(packet, now) if counts else whole_messages(packet)
        found = list(filter(None, map(decode_response, messages or ())))
        if messages is None or not all(
            self._learn(pod, each, now) if counts else not self._learned.missing(pod, each)
            for each in found
        ):
            streams.forget(packet)
            self._verdicts.append(
                Verdict(ticket[0], is_tcp, encode_reset(packet) if is_tcp else b"")
            )
            return
        pending = self._pending.get(self._learned.identity_at(pod), {})
        # This may be the retransmission of a segment that was read but dropped. It yields no
        # addresses then, so it waits for all of the pod's pending commits.
        if is_tcp and packet.payload:
            needed = max(pending.values(), default=-1)
        else:
            keys = (
                (resolution.name, address) for resolution in found for address in resolution.ttls_s
            )
            needed = max((pending.get(key, -1) for key in keys), default=-1)
        if needed < 0:
            self._verdicts.append(Verdict(ticket[0]))
        else:
            self._held.setdefault(pod, deque()).append((ticket, needed))

    def _learn(self, pod: str, found: Resolution, now: float) -> bool:
        """Note a response; return False if the pod has no room for its addresses."""
        if new := self._learned.missing(pod, found):
            identity = self._learned.identity_at(pod)
            is_stuck = len(self._pending.get(identity, ())) >= ENTRIES_MAX
            if is_stuck or not self._learned.has_room(pod, found):
                self.over_limit += 1
                return False
            pending = self._pending.setdefault(identity, {})
            pending.update(((found.name, each), self._commit) for each in new)
            self._is_commit_due = True
        self._learned.learn(pod, found, now)
        return True

    def begin_commit(self) -> int:
        """Begin a commit of everything that was learned so far, and return the commit's number."""
        self._commit += 1
        return self._commit - 1

    def end_commit(self, number: int) -> None:
        """Pass the packets that waited for this commit or an earlier one, which is now complete."""
        self._pending = {
            identity: later
            for identity, pending in self._pending.items()
            if (later := {key: needed for key, needed in pending.items() if needed > number})
        }
        before, self._held = self._held, {}
        for pod, held in before.items():
            self._verdicts += [Verdict(ticket[0]) for ticket, needed in held if needed <= number]
            if still_held := deque(each for each in held if each[1] > number):
                self._held[pod] = still_held

    def take_verdicts(self) -> list[Verdict]:
        """Return the verdicts that were reached since the last call."""
        verdicts, self._verdicts = self._verdicts, []
        return verdicts

    def release(self) -> None:
        """Let all packets pass, since no rule has domain names any more."""
        for queues in (self._held, self._waiting):
            self._verdicts += [Verdict(item[0][0]) for queue in queues.values() for item in queue]
        self._held, self._waiting, self._streams, self._busy_since = {}, {}, {}, {}


def _truesize(packet: Packet) -> int:
    """Estimate what the kernel charges for a packet: a rounded-up buffer, and its metadata."""
    return 2 * len(packet.payload) + 768
