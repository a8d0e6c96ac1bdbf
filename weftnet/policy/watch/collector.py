"""Fetches the denied connections of other nodes, and responds to their queries. Sans-IO.

The node on which a user runs ``weft policy watch`` polls the other nodes in turn. No node sends
denials without being asked. The polling node therefore controls the load on the mesh: at most 200
queries and about 1,000 denials a second, however large the cluster is and however much it denies.
If a message is lost, the next query asks for the same denials again.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace
from nacl.public import PrivateKey

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.policy.watch.fair_log import FairLog
from weftnet.policy.watch.records import Absence, Denial
from weftnet.policy.watch.wire import LIMIT_MAX, Contact, Query, Response, Session, sender_of

#: Interval between two calls of :meth:`Collector.poll`.
TICK_S: Final = 0.1
#: Maximum number of queries in one such call.
_QUERIES_MAX: Final = 20
#: Shortest interval between two queries to one node.
_INTERVAL_S: Final = 1.0
#: A node that has not responded for this time is reported as missing.
PATIENCE_S: Final = 3.0
#: Number of denials a second that are fetched from all nodes together.
RATE: Final = 1000
#: Number of denials that a query may always ask for, even if RATE is used up.
_LIMIT_MIN: Final = 5
#: Number of denials that the merged list keeps.
KEPT: Final = 2000

Message = tuple[PeerName, bytes]


@dataclass(slots=True)
class _Node:
    """The state of the exchange with another node. It is discarded when that node's key changes."""

    name: str
    contact: Contact
    session: Session | None = None
    #: The highest sequence numbers in its queries and in its responses, used to reject replays.
    queried: int = 0
    responded: int = 0
    #: The number of the other node's last denial that this node has fetched or skipped.
    number: int = 0
    asked_at: float = -math.inf
    waiting_since: float = math.inf


class Collector:
    """This node's end of the exchange. ``name`` is its Node's name, and ``own`` has its denials.

    Each process generates a new key pair. So other nodes see a new key exactly when the numbering
    of this node's denials starts again.
    """

    def __init__(self, name: str, peer: PeerName, own: FairLog) -> None:
        self._name = name
        self._own = own
        self._own_number = 0
        self._key = PrivateKey.generate()
        self.contact = Contact(peer, bytes(self._key.public_key))
        #: The denials of all nodes.
        self.merged = FairLog(KEPT)
        self._annotations: dict[str, str] = {}
        self._by_key: dict[bytes, _Node] = {}
        self._turns: OrderedDict[str, _Node] = OrderedDict()
        self._sequence = 0
        self._credit = float(RATE)
        self._polled_at = -math.inf

    @property
    def nodes(self) -> int:
        """The number of Nodes, with this one."""
        return len(self._annotations) + (self._name not in self._annotations)

    @property
    def is_published(self) -> bool:
        """Whether this node's public key is in the annotation of its Node."""
        return self._annotations.get(self._name) == str(self.contact)

    def update_nodes(self, annotations: Mapping[str, str | None]) -> None:
        """Update the key annotations of some Nodes, by name.

        The value is "" for a Node without the annotation, and None for a deleted Node.
        """
        for name, text in annotations.items():
            if text == self._annotations.get(name):
                continue
            if (old := self._turns.pop(name, None)) and self._by_key.get(old.contact.key) is old:
                del self._by_key[old.contact.key]
            if text is None:
                del self._annotations[name]
                continue
            self._annotations[name] = text
            if name != self._name and (contact := Contact.parse(text)) is not None:
                self._turns[name] = node = _Node(name, contact)
                self._turns.move_to_end(name, last=False)
                self._by_key.setdefault(contact.key, node)

    def poll(self, now: float) -> list[Message]:
        """Merge this node's new denials; return the queries that are due."""
        own = self._own
        if own.number != self._own_number:
            self._merge(self._name, own.after(self._own_number, KEPT), self._own_number, own.number)
            self._own_number = own.number
        self._credit = min(RATE, self._credit + (now - self._polled_at) * RATE)
        self._polled_at = now
        due: list[_Node] = []
        while self.is_published and self._turns and len(due) < _QUERIES_MAX:
            if now - (node := next(iter(self._turns.values()))).asked_at < _INTERVAL_S:
                break
            node.asked_at, node.waiting_since = now, min(now, node.waiting_since)
            self._turns.move_to_end(node.name)
            due.append(node)
        limit = min(LIMIT_MAX, max(_LIMIT_MIN, int(self._credit / max(1, len(due)))))
        self._sequence += 1
        messages = []
        for node in due:
            try:
                query = self._session(node).seal(Query(self._sequence, node.number, limit))
            except RemoteProtocolError:  # its key is unusable; it is reported as not responding
                continue
            messages.append((node.contact.peer, query))
        return messages

    def receive(self, message: bytes) -> Message | None:
        """Handle a message; return the response to it, if any.

        Raises:
            RemoteProtocolError: the message is not from a Node, or not valid.
        """
        if (node := self._by_key.get(sender_of(message))) is None:
            raise RemoteProtocolError("message about denials: no Node has its key")
        session = self._session(node)
        match session.open(message):
            case Query(sequence, after, limit) if sequence > node.queried:
                node.queried = sequence
                found = self._own.after(after, min(limit, LIMIT_MAX))
                return node.contact.peer, session.seal(Response(sequence, self._own.number, found))
            case Response(sequence, number, denials) if sequence > node.responded:
                node.responded, node.waiting_since = sequence, math.inf
                self._credit = max(-RATE, self._credit - len(denials))
                self._merge(node.name, denials, node.number, number)
                node.number = number
        return None

    def missing(self, reachable: Container[PeerName], now: float) -> dict[str, Absence]:
        """Return the Nodes whose denials do not arrive."""
        found, is_published = {}, self.is_published
        for name in self._annotations.keys() - {self._name}:
            if (node := self._turns.get(name)) is None:
                found[name] = Absence.NO_KEY
            elif node.contact.peer not in reachable:
                found[name] = Absence.UNREACHABLE
            elif not is_published:
                found[name] = Absence.UNPUBLISHED
            elif now - node.waiting_since > PATIENCE_S:
                found[name] = Absence.NO_RESPONSE
        return found

    def _session(self, node: _Node) -> Session:
        if node.session is None:
            node.session = Session(self._key, node.contact.key)
        return node.session

    def _merge(self, name: str, denials: Iterable[Denial], after: int, number: int) -> None:
        """Add a node's denials with numbers above ``after``, since two responses may overlap."""
        new = [each for each in denials if each.number > after]
        self.merged.omit(max(0, number - after - len(new)))
        for each in new:
            self.merged.add(replace(each, node=name))
