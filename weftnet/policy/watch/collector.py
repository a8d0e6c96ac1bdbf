"""The exchange of denials between nodes. Sans-IO.

The node at which somebody watches polls the others in turn; nobody sends a denial unasked. So that
node alone sets the load on the mesh, whatever the size of the cluster and its floods: 200 queries
and about 1,000 denials a second. A lost message is repaired by the next query.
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

#: Interval between two calls of :meth:`Collector.poll`, and the queries that one may make.
TICK_S: Final = 0.1
_QUERIES_MAX: Final = 20
#: Shortest interval between two queries to one node.
_INTERVAL_S: Final = 1.0
#: Time without a response after which a node is named.
PATIENCE_S: Final = 3.0
#: Denials a second that all nodes share; each may always send a few.
RATE: Final = 1000
_LIMIT_MIN: Final = 5
KEPT: Final = 2000

Message = tuple[PeerName, bytes]


@dataclass(slots=True)
class _Node:
    """Another node, for as long as it has one key."""

    name: str
    contact: Contact
    session: Session | None = None
    #: The last sequence numbers of its queries and of its responses; lower ones are replays.
    queried: int = 0
    responded: int = 0
    #: The number up to which its denials have arrived.
    number: int = 0
    asked_at: float = -math.inf
    waiting_since: float = math.inf


class Collector:
    """One node's side. ``name`` is its Node's, and ``own`` has its denials.

    The key lasts as long as the process, like the numbers of the denials.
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
        """Whether this node's key is on its Node."""
        return self._annotations.get(self._name) == str(self.contact)

    def update_nodes(self, annotations: Mapping[str, str | None]) -> None:
        """Set the annotations of some Nodes by their names: "" for none, None if it is deleted."""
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
            except RemoteProtocolError:  # it will be named as one that does not respond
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
        """Keep a node's denials after a number; two responses in flight may overlap."""
        new = [each for each in denials if each.number > after]
        self.merged.omit(max(0, number - after - len(new)))
        for each in new:
            self.merged.add(replace(each, node=name))
