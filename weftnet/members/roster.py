"""One host's use of the member list: which peers it accepts, and which records it signs. Sans-IO.

In the handshake, each end shows *credentials*: the root key's latest record, and its own admission.
A peer's credentials may name newer admins than this host's list does. Such a record is not merged
at once, because it may remove an admin. Another admin has then signed the removed admin's
admissions again. Until those new records arrive, the hosts that the removed admin admitted would
not count as members. So the credentials are kept apart from the list, and admit only that peer
until the rest of the list has arrived.

Ref: docs/protocol/members.md#credentials, docs/protocol/members.md#changes-of-admins.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.members import CLONE_CAUSE, CLONE_REMEDY
from weftnet.crypto.host_key import PrivateKey, fingerprint
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import (
    ADMINS_MAX,
    SIGNED_MAX,
    Admin,
    Admins,
    Admit,
    Cancel,
    Host,
    InvalidRecordError,
    Leave,
    Revoke,
    Signed,
    read_admins,
    sign,
)
from weftnet.mesh.connection.key_handshake import Keyless

CLONED: Final = f"{CLONE_CAUSE}; {CLONE_REMEDY}"
RECORD_NAMES: Final[dict[type[Admit | Revoke], str]] = {Admit: "admissions", Revoke: "revocations"}


class _Credentials(msgspec.Struct, frozen=True, omit_defaults=True):
    admins: Signed
    records: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=1)] = ()
    extra: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=2)] = ()


def read_credentials(data: bytes) -> Change:
    """Decode credentials. Raises InvalidRecordError."""
    try:
        found = msgspec.msgpack.decode(data, type=_Credentials)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise InvalidRecordError(f"malformed credentials: {err}") from err
    return Change(found.admins, found.records, found.extra)


def found_network(root: PrivateKey, admin: Host, keyless: Keyless) -> MemberList:
    """Make the list of a new network, with one admin."""
    admins = Admins(root.public, 1, (Admin(admin.name, admin.nick, admin.key, 1),), keyless)
    return MemberList(sign(admins, root, root.public))


class SignedRoster:
    """The :class:`~weftnet.mesh.connection.key_handshake.Roster` of the host with ``key``."""

    def __init__(self, key: PrivateKey, members: MemberList) -> None:
        self.key = key
        self.list = members
        #: Emitted when the list changes, with the ID of the root key's previous record and with the
        #: new records.
        self.changed = Signal[[bytes, Change]]()
        self._newer: MemberList | None = None
        self._own: tuple[bytes, bytes] = (b"", b"")

    def merge(self, change: Change) -> None:
        """Add records to the list. Raises InvalidRecordError."""
        before = self.list.signed_admins.id
        if (new := self.list.merge(change)) is not None:
            if self._newer is not None and self._newer.rank <= self.list.rank:
                self._newer = None
            self.changed.emit(before, new)

    # --- for the mesh ----------------------------------------------------------------------------

    @property
    def keyless(self) -> Keyless:
        """Which hosts without a listed key may connect."""
        return self.list.admins.keyless

    @property
    def revoked(self) -> frozenset[PeerName]:
        """The names of former members, except those that have returned with a new key."""
        return self.list.revoked_names

    @property
    def former(self) -> frozenset[PeerName]:
        """The names in :attr:`revoked`, and those of the hosts that have left voluntarily."""
        return self.list.former_names

    @property
    def has_ended(self) -> bool:
        """True if a signed record says that this host is revoked, or has left."""
        return self.list.has_ended(self.key.public)

    def has_key(self, name: PeerName) -> bool:
        """Return whether the list has a key for this peer name."""
        return self.list.has_name(name)

    def refusal(self, name: PeerName, key: bytes) -> str:
        """Return why the peer with this name and key is not a member; "" if it is a member."""
        members, newer = self.list, self._newer
        if members.admits(name, key):
            return ""
        is_out = key in members.revocations or key in members.void
        if newer is not None and key not in members.barred and newer.admits(name, key):
            return "" if newer.admin(key) or not is_out else self._reason(name, key)
        return self._reason(name, key)

    def _reason(self, name: PeerName, key: bytes) -> str:
        members = self.list
        if (revocation := members.revocations.get(key)) is not None:
            return f"the key of {revocation} is revoked"
        if key in members.left:
            return f"{members.left[key]} has left the network with this key"
        if key in members.void:
            return ended_token(*members.void[key])
        if (owner := members.owner(key)) is not None:
            return (
                f"{name} has the key of the member {owner}, {CLONE_CAUSE}; if --name was changed, "
                f"undo that; otherwise {CLONE_REMEDY}"
            )
        return f"{name} with the key {fingerprint(key)} is not a member of this network"

    def credentials(self, peer_key: bytes, *, refused: bool) -> bytes:
        """Encode this host's credentials for the peer with the key ``peer_key``.

        A ``refused`` peer gets only the records that explain or end its refusal: the record that
        ended its membership, or the root key's record if the network is unlocked.
        """
        if not refused:
            if self._own[0] != self.list.digest:
                self._own = self.list.digest, self.credentials_of(self.key.public)
            return self._own[1]
        members = self.list
        _, ending = members.void.get(peer_key, (None, members.revocations.get(peer_key)))
        if ending is None and peer_key not in members.left and self.keyless is Keyless.NONE:
            return b""
        found = [one for one, entry in members.entries(Revoke) if entry == ending][:1]
        found += (one for one, entry in members.entries(Leave) if entry.key == peer_key)
        return msgspec.msgpack.encode(_Credentials(*members.select(found)))

    def credentials_of(self, key: bytes) -> bytes:
        """Encode the credentials of the member with this key. Admins need no admission in them."""
        member = self.list.owner(key)
        found = [one for one, entry in self.list.entries(Admit) if entry is member]
        return msgspec.msgpack.encode(_Credentials(self.list.signed_admins, tuple(found)))

    def learn(self, credentials: bytes, name: PeerName, key: bytes) -> str:
        """Merge the valid records in a peer's credentials.

        Return the text of a refusal if the peer has another root key, and otherwise "".
        """
        with suppress(InvalidRecordError):
            change = read_credentials(credentials)
            ours, is_same = self.list.network, change.admins == self.list.signed_admins
            if not is_same and (theirs := read_admins(change.admins).network) != ours:
                return (
                    f"{name} is not a member of this network: its root key is "
                    f"{fingerprint(theirs)}, not {fingerprint(ours)}; join the hosts of one root "
                    "key with tokens from an admin of the other"
                )
            self._learn(change if self.list.admits(name, key) else change._replace(extra=()))
        return ""

    def _learn(self, change: Change) -> None:
        if not self.list.is_replaced_by(change.admins):
            self.merge(change)
            return
        newer, own = self._newer or MemberList(change.admins), self.key.public
        newer.merge(change)
        self._newer = newer
        trial = self.list.copy()
        trial.merge(change)
        # If this host is not a member, nobody will send it the rest of the list. So merge now.
        if trial.has_ended(own) or own in trial.void or not self.list.owner(own):
            self.merge(newer.without())
            self.merge(change)

    def leave(self, name: PeerName, nick: str) -> Change:
        """Sign and return the record by which this host leaves the network, without merging it."""
        own = Host.of(name, nick, self.key.public)
        signed = sign(Leave(own.name, own.nick, own.key), self.key, self.list.network)
        return Change(self.list.signed_admins, extra=(signed,))

    # --- as an admin -----------------------------------------------------------------------------

    @property
    def since(self) -> int:
        """The version (*epoch*) of the list of admins that appointed this host; 0 if no admin."""
        admin = self.list.admin(self.key.public)
        return 0 if admin is None or admin.key in self.list.left else admin.since

    def signed(self, kind: type[Admit | Revoke], hosts: Sequence[Host], now: float) -> Change:
        """Sign and return admissions or revocations, without merging them; ``now`` is Unix time.

        An element of ``hosts`` that already is a record of this kind is signed again, and keeps its
        original times.

        Raises:
            ConfigError: this host is no admin, or has signed too many records.
        """
        if not self.since:
            raise ConfigError("this host is not an admin")
        self.require_room(kind, len(hosts))
        return Change(self.list.signed_admins, self._sign(kind, hosts, now))

    def require_room(self, kind: type[Admit | Revoke], count: int) -> None:
        """Raise ConfigError unless this admin may sign ``count`` further records of this kind."""
        if count > self.room(kind):
            raise ConfigError(
                f"this admin has signed its limit of {SIGNED_MAX} {RECORD_NAMES[kind]}; "
                "appoint another one with 'weft admin add', and use that"
            )

    def admitting(self, host: Host, token: bytes, invited: int, now: float) -> Change:
        """Sign and return a host's admission by a token. Raises ConfigError like :meth:`signed`."""
        at = max(self.list.time(now), invited)
        entry = Admit(host.name, host.nick, host.key, self.key.public, 1, at, token, invited)
        return self.signed(Admit, [entry], now)

    def cancelling(self, tokens: Sequence[bytes]) -> Change:
        """Sign and return the cancellations of tokens, as many as SIGNED_MAX allows."""
        entries = [Cancel(each, self.key.public, self.since) for each in tokens]
        extra = (sign(each, self.key, self.list.network) for each in entries[: self.room(Cancel)])
        return Change(self.list.signed_admins, extra=tuple(extra))

    def room(self, kind: type[Admit | Revoke | Cancel]) -> int:
        """Count the records of one kind that this host may still sign."""
        entries = (entry for _, entry in self.list.entries(kind))
        return SIGNED_MAX - sum(entry.signer == self.key.public for entry in entries)

    def _sign(
        self, kind: type[Admit | Revoke], hosts: Iterable[Host], now: float
    ) -> tuple[Signed, ...]:
        signer, since, at = self.key.public, self.since, self.list.time(now)
        entries = (
            replace(one, signer=signer, since=since)
            if isinstance(one, kind)
            else kind(one.name, one.nick, one.key, signer, since, at)
            for one in hosts
        )
        return tuple(sign(entry, self.key, self.list.network) for entry in entries)

    # --- with the root key -----------------------------------------------------------------------

    def with_keyless(self, root: PrivateKey, keyless: Keyless) -> Change:
        """Return the change that locks or unlocks the network. Raises ConfigError."""
        return Change(self._next_epoch(root, keyless=keyless, keyless_since=0))

    def with_admin(self, root: PrivateKey, host: Host) -> Change:
        """Return the change that appoints an admin. Raises ConfigError."""
        admins = self.list.admins
        if self.list.admin(host.key) is not None:
            return Change(self.list.signed_admins)
        if len(admins.admins) >= ADMINS_MAX:
            raise ConfigError(
                f"a network has at most {ADMINS_MAX} admins; remove one with 'weft admin remove': "
                + ", ".join(map(str, admins.admins))
            )
        new = Admin(host.name, host.nick, host.key, admins.epoch + 1)
        return Change(self._next_epoch(root, admins=(*admins.admins, new)))

    def invited_by(self, admin: Host) -> list[Host]:
        """List the members that only this admin has admitted."""
        admits = (entry for _, entry in self.list.entries(Admit))
        others = {(each.name, each.key) for each in admits if each.signer != admin.key}
        members = self.list.members.items()
        return [each for pair, each in members if isinstance(each, Admit) and pair not in others]

    def without_admin(
        self, root: PrivateKey, admin: Host, dropped: Collection[bytes], now: float, *, revoke: bool
    ) -> Change:
        """Return the change that removes another admin. This host signs its admissions again.

        The hosts that the removed admin invited stay members, except those with the ``dropped``
        keys. The admin itself stays a member too, unless ``revoke`` is set. Its revocations keep
        counting as they are.

        Raises:
            ConfigError: this host is not an admin, is the admin to remove, or is at SIGNED_MAX.
        """
        if admin.key == self.key.public:
            raise ConfigError(
                "an admin cannot remove itself, since another has to sign its records again; "
                "run the command on another admin"
            )
        members, invited = self.list, self.invited_by(admin)
        kept = [each for each in invited if each.key not in dropped]
        kept += [] if revoke or admin.key in members.left else [admin]
        revoked = [admin] if revoke else []
        # A dropped host loses its membership with its admission. Its revocation only documents
        # that, and may be left out.
        documented = [each for each in invited if each.key in dropped]
        records = self.signed(Admit, kept, now).records + self.signed(Revoke, revoked, now).records
        # Someone who stole the admin's key may have signed SIGNED_MAX records, and revoking them
        # all would exhaust this host's own limit. So spend at most half of this host's remaining
        # revocations on the optional ones in `documented`.
        records += self._sign(Revoke, documented[: (self.room(Revoke) - len(revoked)) // 2], now)
        rest = tuple(each for each in members.admins.admins if each.key != admin.key)
        by_root = Host(admin.name, admin.nick, admin.key) if revoke else None
        return Change(self._next_epoch(root, admins=rest, revoked=by_root), records)

    def _next_epoch(self, root: PrivateKey, **changes: object) -> Signed:
        network, admins = self.list.network, self.list.admins
        if root.public != network:
            raise ConfigError(
                f"--root-key: this is the key {fingerprint(root.public)}, but the network's root "
                f"key is {fingerprint(network)}"
            )
        following = replace(replace(admins, epoch=admins.epoch + 1, revoked=None), **changes)
        if not following.admins:
            raise ConfigError("the network has no admin; first run 'weft admin add'")
        return sign(following, root, network)


def ended_token(admission: Admit, revocation: Revoke) -> str:
    """Return the text that explains why an admission is void."""
    return f"{admission} has joined by a token that the revocation of {revocation} had ended"


def revoking(members: MemberList, key: bytes) -> str:
    """Return the command that revokes a member."""
    return f"weft {'admin remove --revoke' if members.admin(key) else 'revoke'} {fingerprint(key)}"
