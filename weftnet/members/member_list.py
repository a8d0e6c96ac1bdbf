"""The member list: the records of one network, and who is a member by them. Sans-IO.

The same records give the same members, in whatever order they are merged:

- Of the root key's records, that with the highest epoch counts; then that with the highest ID.
- An admission or a revocation counts while its signer is an admin, and is dropped afterwards.
- Of more than SIGNED_MAX records of one kind and one signer, those with the lowest IDs count.
- Admins are members. Any other host is one if its key is admitted and not revoked.

Source of truth: docs/protocol/members.md#records.
"""

from __future__ import annotations

import copy
import hashlib
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from weftnet.base.names import PeerName
from weftnet.members.records import (
    SIGNED_MAX,
    Admin,
    Admit,
    Host,
    InvalidRecordError,
    Revoke,
    Signed,
    read_admins,
    read_entry,
)

_LAPSED_MAX: Final = 2 * SIGNED_MAX


class Change(NamedTuple):
    """Records that belong together: those of admins, and the root key's that appoints them."""

    admins: Signed
    records: tuple[Signed, ...] = ()


class _Record(NamedTuple):
    signed: Signed
    entry: Admit | Revoke


class MemberList:
    """The list of the network whose root key has signed ``admins``.

    Raises:
        InvalidRecordError: ``admins`` is not valid.
    """

    def __init__(self, admins: Signed) -> None:
        self.signed_admins = admins
        self.admins = read_admins(admins)
        self.network = self.admins.network
        self._records: dict[bytes, _Record] = {}
        #: The records of former admins that nobody has signed again. Only this node has them.
        self.lapsed: tuple[Admit | Revoke, ...] = ()
        #: Members by name and key, each as an :class:`Admin` or an :class:`Admit`.
        self.members: dict[tuple[bytes, bytes], Host] = {}
        #: The revocations by key, except those of admins.
        self.revocations: dict[bytes, Revoke] = {}
        #: The names of former members, except those that have returned with a new key.
        self.revoked_names: frozenset[PeerName] = frozenset()
        self.digest = b""
        self._names: set[bytes] = set()
        self._by_key: dict[bytes, Host] = {}
        self._index()

    @classmethod
    def restore(cls, stored: Change, lapsed: Iterable[Admit | Revoke]) -> MemberList:
        """Make a list of this node's own stored records, whose signatures were checked before.

        Raises:
            InvalidRecordError: a record is damaged.
        """
        restored = cls(stored.admins)
        restored._records = {each.id: _Record(each, read_entry(each)) for each in stored.records}
        restored.lapsed = tuple(lapsed)
        restored._index()
        return restored

    def copy(self) -> MemberList:
        """Return a list that can be changed without this one."""
        return copy.copy(self)  # a merge replaces each attribute that it changes

    # --- queries ---------------------------------------------------------------------------------

    @property
    def rank(self) -> tuple[int, bytes]:
        """The order of two lists' admins: the higher one replaces the other."""
        return self.admins.epoch, self.signed_admins.id

    def admin(self, key: bytes) -> Admin | None:
        """Return the admin with this key; None if there is none."""
        return next((each for each in self.admins.admins if each.key == key), None)

    def admits(self, name: PeerName, key: bytes) -> bool:
        """Return whether a key is listed with this name."""
        return (name.octets, key) in self.members

    def has_name(self, name: PeerName) -> bool:
        """Return whether a member has this name."""
        return name.octets in self._names

    def owner(self, key: bytes) -> Host | None:
        """Return the member with this key; None if there is none."""
        return self._by_key.get(key)

    def ids(self) -> list[bytes]:
        """List the IDs of admissions and revocations."""
        return list(self._records)

    def has_record(self, ident: bytes) -> bool:
        """Return whether the list has the admission or revocation with this ID."""
        return ident in self._records

    def without(self, known: Container[bytes] = ()) -> Change:
        """Return the list, less the records with the ``known`` IDs."""
        records = (each.signed for ident, each in self._records.items() if ident not in known)
        return Change(self.signed_admins, tuple(records))

    def entries(self) -> Iterator[tuple[Signed, Admit | Revoke]]:
        """Yield all admissions and revocations."""
        return iter(self._records.values())

    # --- changes ---------------------------------------------------------------------------------

    def is_replaced_by(self, admins: Signed) -> bool:
        """Return whether a record of the root key replaces ours.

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
        """Add records, all or none; return the new ones, or None if nothing has changed.

        Raises:
            InvalidRecordError: a record is malformed, forged, or of another network.
        """
        is_newer = self.is_replaced_by(change.admins)
        admins = read_admins(change.admins) if is_newer else self.admins
        signers = {(each.key, each.since) for each in admins.admins}
        new: dict[bytes, _Record] = {}
        for signed in change.records:
            if (ident := signed.id) in self._records or ident in new:
                continue
            entry = read_entry(signed)
            if (entry.signer, entry.since) not in signers:
                continue
            if not signed.is_signed_by(entry.signer, self.network):
                raise InvalidRecordError(f"the record about {entry} has a wrong signature")
            new[ident] = _Record(signed, entry)
        if not new and not is_newer:
            return None
        groups: defaultdict[tuple[type, bytes], list[bytes]] = defaultdict(list)
        lapsed = []
        known = self._records | new
        for ident, (_, entry) in known.items():
            if (entry.signer, entry.since) in signers:
                groups[type(entry), entry.signer].append(ident)
            else:
                lapsed.append(entry)
        kept = {ident for group in groups.values() for ident in sorted(group)[:SIGNED_MAX]}
        added = tuple(record.signed for ident, record in new.items() if ident in kept)
        if not added and not is_newer:
            return None
        self._records = {ident: record for ident, record in known.items() if ident in kept}
        if is_newer:
            # an admin has no admission of its own that could lapse
            former = (each for each in self.admins.admins if (each.key, each.since) not in signers)
            lapsed += (Admit(one.name, one.nick, one.key, one.key, one.since) for one in former)
            self.signed_admins, self.admins = change.admins, admins
        self.lapsed = (*self.lapsed, *lapsed)[-_LAPSED_MAX:]
        self._index()
        return Change(self.signed_admins, added)

    def _index(self) -> None:
        # by ID, so that the order of arrival decides nothing
        entries = [self._records[ident].entry for ident in sorted(self._records)]
        admins = {each.key for each in self.admins.admins}
        self.revocations = {
            each.key: each
            for each in entries
            if isinstance(each, Revoke) and each.key not in admins
        }
        admitted = (e for e in entries if isinstance(e, Admit) and e.key not in self.revocations)
        self.members = {(each.name, each.key): each for each in (*admitted, *self.admins.admins)}
        self._by_key = {each.key: each for each in self.members.values()}
        self._names = {name for name, _ in self.members}
        self.lapsed = tuple(filter(self._is_unsettled, self.lapsed))
        former = {each.name for each in (*entries, *self.lapsed)} - self._names
        self.revoked_names = frozenset(map(PeerName, former))
        hashed = b"".join((self.signed_admins.id, *sorted(self._records)))
        self.digest = hashlib.sha256(hashed).digest()[:16]

    def _is_unsettled(self, lapsed: Admit | Revoke) -> bool:
        """Return whether no present admin has decided about the host of a lapsed record."""
        if lapsed.key in self.revocations:
            return False
        if isinstance(lapsed, Revoke):
            return self.admin(lapsed.key) is None
        return lapsed.name not in self._names
