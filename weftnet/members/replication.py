"""The channel ``WeftMembers``, which gives every node the same member list. Sans-IO.

A node floods new records to all its neighbours. It does not use a broadcast route, since the host
that a record revokes may be a relay on that route. Nodes also compare digests of their lists, on
each new connection and in the periodic gossip, and then exchange the records that differ.

In a network with a password, a node without a list adopts the first list that it receives, provided
that this list is *unlocked*: it still lets hosts connect by the password alone.

Ref: docs/protocol/members.md#replication.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Annotated, Final

import msgspec

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import (
    ADMINS_MAX,
    ID_LEN,
    SIGNED_MAX,
    InvalidRecordError,
    Key,
    Name,
    Signed,
)
from weftnet.members.roster import SignedRoster
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Keyless
from weftnet.mesh.gossip.gossip import GossipData, UnicastOnly
from weftnet.mesh.interface import Mesh
from weftnet.mesh.timers import RateLimits

CHANNEL: Final = "WeftMembers"
#: Maximum number of records in one message. It suffices for all the admissions and revocations that
#: are signed when an admin is removed.
RECORDS_MAX: Final = 2 * SIGNED_MAX
CHECKED_MAX: Final = 64
_PEERS_MAX: Final = 16_384
_Id = Annotated[bytes, msgspec.Meta(max_length=ID_LEN)]
_Ids = Annotated[bytes, msgspec.Meta(max_length=ID_LEN * (1 + RECORDS_MAX * ADMINS_MAX))]
_Records = Annotated[tuple[Signed, ...], msgspec.Meta(max_length=RECORDS_MAX)]

log = logging.getLogger(__name__)


class Digest(msgspec.Struct, frozen=True, tag="digest"):
    """The digests of the list that the peer ``source`` has; also the channel's periodic gossip.

    ``extra`` is the digest of the *extra* records (see :mod:`weftnet.members.member_list`).
    """

    source: Name
    network: Key
    digest: Annotated[bytes, msgspec.Meta(max_length=32)]
    extra: Annotated[bytes, msgspec.Meta(max_length=32)]

    def encode(self) -> list[bytes]:
        """Encode the digest as a single gossip payload."""
        return [msgspec.msgpack.encode(self)]

    def merge(self, other: GossipData) -> GossipData:
        """Return the later digest."""
        return other


class Have(msgspec.Struct, frozen=True, tag="have"):
    """A request for the records whose IDs are not in ``ids``.

    ``extra`` has the IDs of the sender's extra records. Unless ``last`` is set, the receiver may in
    turn request the records that it lacks.
    """

    network: Key
    ids: _Ids = b""
    last: bool = False
    extra: _Ids = b""


class Update(msgspec.Struct, frozen=True, tag="update"):
    """Records, together with the root key's latest record ``admins`` that the sender has.

    In a flood, ``base`` is the ID of the sender's ``admins`` before the change. Only a receiver
    with that same record is sure to have all the records that the new ones depend on. A response to
    :class:`Have` has no ``base``.
    """

    admins: Signed
    records: _Records = ()
    extra: _Records = ()
    base: _Id = b""


class Check(msgspec.Struct, frozen=True, tag="check"):
    """A request to send :class:`Confirm` once the receiver enforces certain records.

    These are the root key's record with the version ``epoch``, and the records ``ids``.
    """

    epoch: Annotated[int, msgspec.Meta(ge=0)]
    ids: Annotated[bytes, msgspec.Meta(max_length=ID_LEN * CHECKED_MAX)] = b""

    @classmethod
    def of(cls, epoch: int, change: Change) -> Check:
        """Make the check for a change.

        The records of a change are sent together, so it suffices to list the first CHECKED_MAX.
        """
        records = change.records or change.extra
        return cls(epoch, b"".join(each.id for each in records[:CHECKED_MAX]))


class Confirm(msgspec.Struct, frozen=True, tag="confirm"):
    """The response to a :class:`Check`."""

    check: Check


Message = Digest | Have | Update | Check | Confirm
_DECODER: Final = msgspec.msgpack.Decoder(Message)


def decode(data: bytes) -> Message | None:
    """Decode a message; return None if it is damaged, or of an unknown kind."""
    try:
        message: Message = _DECODER.decode(data)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
    return message


class Replication(UnicastOnly):
    """The owner of the channel ``WeftMembers``.

    If this node has no list yet, ``adopt`` is called with the first suitable list that it receives.
    """

    def __init__(self, mesh: Mesh, adopt: Callable[[MemberList], None]) -> None:
        self.roster: SignedRoster | None = None
        #: For each check that this node waits for, the peers that have confirmed it.
        self.confirmations: dict[Check, set[PeerName]] = {}
        self._mesh = mesh
        self._adopt = adopt
        self._channel = mesh.channel(CHANNEL, self)
        self._limits = RateLimits(burst=16, interval_s=0.25, sources_max=_PEERS_MAX)
        self._source: PeerName | None = None
        self._unsent: list[tuple[PeerName | None, Update]] = []
        self._checks: dict[PeerName, Check] = {}
        self._enforced: MemberList | None = None

    def use(self, roster: SignedRoster) -> None:
        """Replicate this list from now on, in place of any other."""
        self.roster, self._enforced, self._unsent = roster, None, []
        roster.changed.connect(self._queue)
        for neighbour in self._mesh.peers.ourself.neighbours:
            self._send_digest(neighbour)

    def _queue(self, base: bytes, change: Change) -> None:
        source = self._source
        if self.roster is not None and source in self.roster.former:
            source = None  # Echo the record to a host that leaves, which waits for that echo.
        self._unsent.append((source, Update(*change, base)))

    def propose(self, change: Change) -> None:
        """Send records that this node has not merged to its neighbours, and to the admins.

        The admins are sent the records directly, since a neighbour that runs Weave Net would not
        flood them.
        """
        assert self.roster is not None
        admins = (each.peer for each in self.roster.list.active_admins())
        for peer in {*self._mesh.peers.ourself.neighbours, *admins} - {self._mesh.options.name}:
            self._send(peer, Update(*change, change.admins.id))

    def flood(self) -> None:
        """Send the list's new records to all neighbours."""
        unsent, self._unsent = self._unsent, []
        for source, update in unsent:
            data = msgspec.msgpack.encode(update)
            for neighbour in self._mesh.peers.ourself.neighbours - {source}:
                self._channel.send(neighbour, data)

    def handle_mesh_event(self, event: events.Event) -> None:
        """Compare the list with each new neighbour."""
        if isinstance(event, events.ConnectionAdded):
            self._send_digest(event.peer)

    # --- confirmations ---------------------------------------------------------------------------

    def request(self, check: Check, peers: Iterable[PeerName]) -> None:
        """Send a check to peers.

        To collect their responses, first add the check to :attr:`confirmations`.
        """
        for peer in peers:
            self._send(peer, check)

    def enforced(self, members: MemberList) -> None:
        """Record that a list is enforced, and confirm the waiting checks that it satisfies.

        Call this once the router has applied the list, and the disk has stored or refused it.
        """
        self._enforced = members
        self._checks = {
            peer: check for peer, check in self._checks.items() if not self._confirm(peer, check)
        }

    def is_enforced(self, check: Check) -> bool:
        """Return whether this node enforces everything that a check asks for."""
        return _has(self._enforced, check)

    def _confirm(self, peer: PeerName, check: Check) -> bool:
        if is_enforced := self.is_enforced(check):
            self._send(peer, Confirm(check))
        return is_enforced

    # --- the channel -----------------------------------------------------------------------------

    def complete(self) -> Digest | None:
        """Return the digest of the list; None if this node has no list."""
        if self.roster is None:
            return None
        members, name = self.roster.list, self._mesh.options.name
        return Digest(name.octets, members.network, members.digest, members.extra_digest)

    def on_gossip(self, data: bytes, now: float) -> None:
        """Handle a digest. Its source need not be a neighbour, since legacy peers forward it."""
        if isinstance(message := decode(data), Digest):
            self._compare(message, now)

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a message. A damaged one is ignored, since the neighbour may only be a relay."""
        if source not in self._mesh.peers:
            return
        match decode(data):
            case Digest() as digest:
                self._compare(digest, now)
            case Have() as have:
                self._respond(source, have, now)
            case Update() as update:
                self._source = source
                try:
                    self._merge(source, update, now)
                except InvalidRecordError as err:
                    log.debug("records dropped", extra=kv(peer=source, reason=str(err)))
                finally:
                    self._source = None
            case Check() as check if self.roster and not self._confirm(source, check):
                self._checks[source] = check
                if not _has(self.roster.list, check):
                    self._ask(source, self.roster.list.network, now)
            case Confirm(check) if check in self.confirmations:
                self.confirmations[check].add(source)
            case _:
                pass

    def _compare(self, digest: Digest, now: float) -> None:
        if self.roster is None:
            differs = self._mesh.options.password is not None
        else:
            ours = self.roster.list
            is_same = digest.digest == ours.digest and digest.extra == ours.extra_digest
            differs = digest.network == ours.network and not is_same
        if differs and PeerName(digest.source) in self._mesh.peers:
            self._ask(PeerName(digest.source), digest.network, now)

    def _ask(self, peer: PeerName, network: bytes, now: float, *, last: bool = False) -> None:
        if self._limits.allow(str(peer), now):
            ours = None if self.roster is None else self.roster.list
            ids = () if ours is None else (ours.signed_admins.id, *ours.ids())
            extra = () if ours is None else ours.ids(extra=True)
            self._send(peer, Have(network, b"".join(ids), last, b"".join(extra)))

    def _respond(self, peer: PeerName, have: Have, now: float) -> None:
        if self.roster is None or (ours := self.roster.list).network != have.network:
            return
        if not self._limits.allow(str(peer), now):
            return
        known = _split(have.ids) | _split(have.extra)
        admins, records, extra = ours.without(known)
        records = records[:RECORDS_MAX]
        extra = extra[: RECORDS_MAX - len(records)]
        if records or extra or admins.id not in known:
            self._send(peer, Update(admins, records, extra))
        if not have.last and not all(map(ours.has_record, known - {admins.id})):
            self._ask(peer, ours.network, now, last=True)

    def _merge(self, source: PeerName, update: Update, now: float) -> None:
        change = Change(update.admins, update.records, update.extra)
        if (roster := self.roster) is None:
            if self._mesh.options.password is not None:
                members = MemberList(update.admins)
                members.merge(change)
                if members.admins.keyless is Keyless.PASSWORD:
                    self._adopt(members)
            return
        ours = roster.list
        if update.base not in (b"", ours.signed_admins.id) and ours.is_replaced_by(update.admins):
            self._ask(source, ours.network, now)
            return
        before = ours.digest, ours.extra_digest
        if not ours.has_name(source):
            # In an unlocked network, the sender need not be a member. Or its admission is in this
            # update, so check again before taking its extra records.
            roster.merge(change._replace(extra=()))
        if ours.has_name(source):
            if not update.base and update.admins != ours.signed_admins:
                # The sender may not know yet that the signer of a revocation is no longer an admin.
                # Such a revocation still counts, but only as an extra record.
                change = change._replace(extra=(*update.extra, *update.records))
            roster.merge(change)
        is_full = len(update.records) + len(update.extra) == RECORDS_MAX
        if is_full and (ours.digest, ours.extra_digest) != before:
            self._ask(source, ours.network, now)

    def _send_digest(self, peer: PeerName) -> None:
        if (digest := self.complete()) is not None:
            self._send(peer, digest)

    def _send(self, peer: PeerName, message: Message) -> None:
        self._channel.send(peer, msgspec.msgpack.encode(message))


def _has(members: MemberList | None, check: Check) -> bool:
    if members is None or members.admins.epoch < check.epoch:
        return False
    return all(map(members.has_record, _split(check.ids)))


def _split(ids: bytes) -> set[bytes]:
    return {ids[at : at + ID_LEN] for at in range(0, len(ids), ID_LEN)}
