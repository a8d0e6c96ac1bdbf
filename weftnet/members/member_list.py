"""The member list: the signed records of one network, and the members that they define. Sans-IO.

The same records give the same members, in whatever order they are merged.
:mod:`weftnet.members.records` defines the *root key*, *admins* and *epochs*. The rules are:

- Among the root key's records, the one with the highest epoch, and then the highest ID, names the
  admins. Its older records are kept. Therefore someone who uses the root key on an outdated list
  undoes no revocation and no lock.
- An admission counts while its signer is an admin. A revocation counts if its signer ever was an
  admin, unless a former admin has signed it against a present admin.
- An admission by a token is *void* if any host was revoked between the token's creation and use.
- If one signer has more than SIGNED_MAX records of one kind, those with the lowest IDs count.
- Every admin is a member, and so is every host whose key is admitted and not revoked. A host stops
  being a member when it leaves.

The main records are the root key's latest record, and the admissions and revocations by present
admins. Messages, digests and files keep all other records apart, as *extra* records. A former
admin's key can sign some of these, so a node accepts them only from a member.

Ref: docs/protocol/members.md#records.
"""

from __future__ import annotations

import copy
import hashlib
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from weftnet.base.names import PeerName
from weftnet.members.records import (
    SIGNED_MAX,
    TIME_MAX,
    Admin,
    Admins,
    Admit,
    Cancel,
    Host,
    InvalidRecordError,
    Leave,
    Record,
    Revoke,
    Signed,
    read_admins,
    read_entry,
    read_record,
)
from weftnet.mesh.connection.key_handshake import Keyless

_LAPSED_MAX: Final = 2 * SIGNED_MAX
#: An admin's term of office: its key, and the epoch of its appointment.
_Term = tuple[bytes, int]


class Change(NamedTuple):
    """Records that are sent and merged together.

    ``admins`` is the root key's latest record. ``records`` are admissions and revocations by the
    admins that it names, and ``extra`` are all other records.
    """

    admins: Signed
    records: tuple[Signed, ...] = ()
    extra: tuple[Signed, ...] = ()


class _Record(NamedTuple):
    signed: Signed
    entry: Record


class MemberList:
    """The member list of the network whose root key has signed ``admins``.

    Raises:
        InvalidRecordError: ``admins`` is not valid.
    """

    def __init__(self, admins: Signed) -> None:
        self.signed_admins = admins
        self._latest = read_admins(admins)
        self.network = self._latest.network
        self._records: dict[bytes, _Record] = {}
        #: Records that no longer count: admissions whose admin was removed, and revocations that
        #: the root key has overridden. They are kept for a warning, and are not replicated.
        self.lapsed: tuple[Admit | Revoke, ...] = ()
        #: The root key's latest record, corrected by the revocations in the root key's other
        #: records, and by their latest decision on locking the network.
        self.admins = self._latest
        #: Members by name and key, each as an :class:`Admin` or an :class:`Admit`.
        self.members: dict[tuple[bytes, bytes], Host] = {}
        #: The revocations by key. A revocation of a present admin is left out.
        self.revocations: dict[bytes, Revoke] = {}
        #: The keys that can never be listed again: the root key revoked them, or their hosts left.
        self.barred: frozenset[bytes] = frozenset()
        #: The hosts that have left, by key.
        self.left: dict[bytes, Leave] = {}
        #: The void admissions by key, each with the revocation that had ended its token.
        self.void: dict[bytes, tuple[Admit, Revoke]] = {}
        #: The names of former members, except those that have returned with a new key.
        self.former_names: frozenset[PeerName] = frozenset()
        #: The names in ``former_names``, except those of hosts that have left voluntarily.
        self.revoked_names: frozenset[PeerName] = frozenset()
        #: The number of admissions by each token.
        self.token_uses: Counter[bytes] = Counter()
        #: The IDs of the cancelled tokens.
        self.cancelled: frozenset[bytes] = frozenset()
        self.digest = self.extra_digest = b""
        #: A digest of the revoked keys. It changes whenever a further key is revoked.
        self.revoked_digest = b""
        self._time = 0
        self._extra: set[bytes] = set()
        self._names: set[bytes] = set()
        self._by_key: dict[bytes, Host] = {}
        self._index()

    @classmethod
    def restore(cls, stored: Change, lapsed: Iterable[Admit | Revoke]) -> MemberList:
        """Make a list from the records that this node has stored, without verifying them again.

        Raises:
            InvalidRecordError: a record is damaged.
        """
        restored = cls(stored.admins)
        restored._records = {each.id: _Record(each, read_entry(each)) for each in stored.records}
        restored._records |= _read_extra(stored.extra)
        restored.lapsed = tuple(lapsed)
        restored._index()
        return restored

    def copy(self) -> MemberList:
        """Return a copy into which records can be merged without changing this list."""
        return copy.copy(self)  # A merge replaces attributes, and never changes one in place.

    # --- queries ---------------------------------------------------------------------------------

    @property
    def rank(self) -> tuple[int, bytes]:
        """The rank of the root key's latest record. A record of higher rank replaces it."""
        return self.admins.epoch, self.signed_admins.id

    @property
    def stamp(self) -> bytes:
        """A digest of everything that ends a membership: the admins, revocations and departures.

        A host whose list has the same stamp as the inviter's list has missed none of these.
        """
        return _digest((self.signed_admins.id, self.revoked_digest, *self.left))[:4]

    def time(self, now: float) -> int:
        """Return the time for a new record or token; ``now`` is Unix time."""
        return min(max(int(1000 * now), self._time + 1), TIME_MAX)

    def admin(self, key: bytes) -> Admin | None:
        """Return the admin with this key, even if it has left; None if there is none."""
        return next((each for each in self.admins.admins if each.key == key), None)

    def active_admins(self) -> list[Admin]:
        """List the admins that have not left."""
        return [each for each in self.admins.admins if each.key not in self.left]

    def admits(self, name: PeerName, key: bytes) -> bool:
        """Return whether a key is listed with this name."""
        return (name.octets, key) in self.members

    def has_name(self, name: PeerName) -> bool:
        """Return whether a member has this name."""
        return name.octets in self._names

    def owner(self, key: bytes) -> Host | None:
        """Return the member with this key; None if there is none."""
        return self._by_key.get(key)

    def has_ended(self, key: bytes) -> bool:
        """Return whether a key is revoked or its host has left, so that no admission counts."""
        return key in self.revocations or key in self.left

    def ids(self, *, extra: bool = False) -> list[bytes]:
        """List the IDs of the admissions and revocations by present admins.

        With ``extra``, list the IDs of all other records instead.
        """
        return [ident for ident in self._records if (ident in self._extra) is extra]

    def has_record(self, ident: bytes) -> bool:
        """Return whether the list has the record with this ID."""
        return ident in self._records

    def without(self, known: Container[bytes] = ()) -> Change:
        """Return all records of the list as a change, except those with the ``known`` IDs."""
        return self._change(ident for ident in self._records if ident not in known)

    def select(self, records: Iterable[Signed]) -> Change:
        """Return some of the list's records as a change."""
        return self._change(each.id for each in records)

    def _change(self, ids: Iterable[bytes]) -> Change:
        parts: tuple[list[Signed], list[Signed]] = [], []
        for ident in ids:
            parts[ident in self._extra].append(self._records[ident].signed)
        return Change(self.signed_admins, *map(tuple, parts))

    def entries[Kind: Record](self, kind: type[Kind]) -> Iterator[tuple[Signed, Kind]]:
        """Yield the records of one kind, each in its signed and its decoded form."""
        return ((one, entry) for one, entry in self._records.values() if isinstance(entry, kind))

    # --- changes ---------------------------------------------------------------------------------

    def is_replaced_by(self, admins: Signed) -> bool:
        """Return whether a record of the root key outranks the latest one in this list.

        Raises:
            InvalidRecordError: the record is invalid, or of another network.
        """
        if admins == self.signed_admins:
            return False
        found = read_admins(admins)
        if found.network != self.network:
            raise InvalidRecordError("the list of admins is that of another network")
        return (found.epoch, admins.id) > self.rank

    def merge(self, change: Change) -> Change | None:
        """Merge all records of a change, or none; return the new ones, or None if none is new.

        The caller must accept ``change.extra`` only from a member, since the key of a former admin
        can sign extra records.

        Raises:
            InvalidRecordError: a record is malformed, forged, or of another network.
        """
        is_newer = self.is_replaced_by(change.admins)
        top = change.admins if is_newer else self.signed_admins
        offered = (self.signed_admins, change.admins, *change.extra)
        extra = _read_extra(one for one in offered if one != top and one.id not in self._records)
        fresh = [each for each in change.records if each.id not in self._records]
        if not (extra or fresh):
            return None
        latest = read_admins(top) if is_newer else self._latest
        new = self._verified(
            (ident, each)
            for ident, each in extra.items()
            if isinstance(each.entry, Admins) and (each.entry.epoch, ident) < (latest.epoch, top.id)
        )
        roots = [latest, *_of_kind(Admins, (self._records | new).values())]
        signers, terms = _terms([_corrected(roots)]), _terms(roots)
        entries = ((signed, read_entry(signed)) for signed in fresh)
        new |= self._verified(
            (signed.id, _Record(signed, entry))
            for signed, entry in entries
            if (entry.signer, entry.since) in signers
        )
        others = {key: each for key, each in extra.items() if not isinstance(each.entry, Admins)}
        kept = _counting(self._records | new | others, signers, terms)
        new |= self._verified(each for each in others.items() if each[0] in kept)
        added = [ident for ident in new if ident in kept]
        if not added and not is_newer:
            return None
        self._replace(top, latest, kept)
        return self._change(added)

    def _verified(self, records: Iterable[tuple[bytes, _Record]]) -> dict[bytes, _Record]:
        found = dict(records)
        for signed, entry in found.values():
            signer = self.network if isinstance(entry, Admins) else entry.signer
            if not signed.is_signed_by(signer, self.network):
                about = f" about {entry}" if isinstance(entry, Host) else ""
                raise InvalidRecordError(f"the record{about} has a wrong signature")
        return found

    def _replace(self, top: Signed, latest: Admins, records: dict[bytes, _Record]) -> None:
        members, revocations = self.members.values(), self.revocations
        self.signed_admins, self._latest, self._records = top, latest, records
        self._index()
        lapsed: list[Admit | Revoke] = [
            # An admin has no admission record, so make one up to describe the lapsed host.
            one if isinstance(one, Admit) else Admit(one.name, one.nick, one.key, one.key, 1)
            for one in members
            if one.key not in self._by_key and one.key not in self.void
        ]
        lapsed += (each for key, each in revocations.items() if key in self._by_key)
        self.lapsed = (*self.lapsed, *lapsed)[-_LAPSED_MAX:]
        self._index_former()

    def _index(self) -> None:
        # Sort by ID, so that the result does not depend on the order in which records arrived.
        records = [self._records[ident] for ident in sorted(self._records)]
        roots = [self._latest, *_of_kind(Admins, records)]
        admits, revokes = _of_kind(Admit, records), _of_kind(Revoke, records)
        self.admins = _corrected(roots)
        signers = _terms([self.admins])
        self._extra = {
            ident
            for ident, (_, entry) in self._records.items()
            if not (isinstance(entry, Admit | Revoke) and (entry.signer, entry.since) in signers)
        }
        self.digest = _digest((self.signed_admins.id, *sorted(self.ids())))
        self.extra_digest = _digest(sorted(self._extra))
        self._time = max((each.at for each in (*admits, *revokes)), default=0)
        self.token_uses = Counter(each.token for each in admits)
        self.cancelled = frozenset(each.token for each in _of_kind(Cancel, records))

        by_root = [each.revoked for each in roots if each.revoked is not None]
        first = {one.key: Revoke(one.name, one.nick, one.key, self.network, 1) for one in by_root}
        first |= {each.key: each for each in sorted(revokes, key=lambda one: -one.at)}
        admins = {key for key, _ in signers}
        self.revoked_digest = _digest(sorted(first))[:8]
        self.revocations = {key: each for key, each in first.items() if key not in admins}
        self.left = {each.key: each for each in _of_kind(Leave, records)}
        self.barred = frozenset((*self.left, *(each.key for each in by_root)))
        self._index_members(admits, sorted(first.values(), key=lambda one: one.at))
        self._index_former()

    def _index_members(self, admits: Iterable[Admit], revokes: list[Revoke]) -> None:
        times = [each.at for each in revokes]
        valid, void = [], []
        for each in admits:
            if self.has_ended(each.key):
                continue
            following = bisect_right(times, each.invited)
            if each.invited and following < len(times) and times[following] <= each.at:
                void.append((each, revokes[following]))
            else:
                valid.append(each)
        self.members = {(each.name, each.key): each for each in (*valid, *self.active_admins())}
        self._by_key = {each.key: each for each in self.members.values()}
        self._names = {name for name, _ in self.members}
        self.void = {pair[0].key: pair for pair in void if pair[0].name not in self._names}

    def _index_former(self) -> None:
        self.lapsed = tuple(filter(self._is_unsettled, self.lapsed))
        shut_out = (*self.revocations.values(), *self.lapsed, *(a for a, _ in self.void.values()))
        revoked = {each.name for each in shut_out} - self._names
        left = {each.name for each in self.left.values()} - self._names
        self.revoked_names = frozenset(map(PeerName, revoked))
        self.former_names = self.revoked_names.union(map(PeerName, left))

    def _is_unsettled(self, lapsed: Admit | Revoke) -> bool:
        """Return whether the host of a lapsed record has yet to be admitted again or revoked."""
        if self.has_ended(lapsed.key):
            return False
        return isinstance(lapsed, Revoke) or lapsed.name not in self._names


def _read_extra(records: Iterable[Signed]) -> dict[bytes, _Record]:
    return {one.id: _Record(one, entry) for one in records if (entry := read_record(one))}


def _of_kind[Kind: Record](kind: type[Kind], records: Iterable[_Record]) -> list[Kind]:
    return [each.entry for each in records if isinstance(each.entry, kind)]


def _terms(roots: Iterable[Admins]) -> set[_Term]:
    return {(each.key, each.since) for root in roots for each in root.admins}


def _corrected(roots: list[Admins]) -> Admins:
    """Return the first record, minus admins that any record revokes, with the last ``keyless``."""
    revoked = {each.revoked.key for each in roots if each.revoked is not None}
    order = list(Keyless)
    # If two records have set ``keyless`` in the same epoch, the stricter value wins.
    last = max(roots, key=lambda one: (one.keyless_since or one.epoch, -order.index(one.keyless)))
    return replace(
        roots[0],
        admins=tuple(each for each in roots[0].admins if each.key not in revoked),
        keyless=last.keyless,
        keyless_since=last.keyless_since or last.epoch,
    )


def _counting(
    records: dict[bytes, _Record], signers: set[_Term], terms: set[_Term]
) -> dict[bytes, _Record]:
    """Return the records that count.

    ``signers`` are the terms of the present admins, and ``terms`` those of all admins so far.
    """
    admins = {key for key, _ in signers}
    groups: defaultdict[tuple[type, bytes], list[bytes]] = defaultdict(list)
    # The root key's records come first. If the list is split over several messages, the receiver
    # needs them in order to accept the other records.
    groups[Admins, b""] = []
    leaves: dict[bytes, bytes] = {}
    for ident in sorted(records):
        entry = records[ident].entry
        if isinstance(entry, Admins):
            groups[Admins, b""].append(ident)
        elif isinstance(entry, Leave):
            leaves.setdefault(entry.key, ident)
        elif (term := (entry.signer, entry.since)) in signers or (
            # A former admin's key may be stolen, so its revocations of present admins are dropped.
            isinstance(entry, Revoke) and term in terms and entry.key not in admins
        ):
            groups[type(entry), entry.signer].append(ident)
    kept = {ident: records[ident] for group in groups.values() for ident in group[:SIGNED_MAX]}
    listed = admins.union(each.key for each in _of_kind(Admit, kept.values()))
    kept |= {ident: records[ident] for key, ident in leaves.items() if key in listed}
    return kept


def _digest(parts: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()[:16]
