"""One host's view of a signed member list: whom it accepts, and what it signs as an admin. Sans-IO.

A peer's credentials may show newer admins. These are not merged at once: without the records that
came with them, every host of a removed admin would stop being a member. The credentials are kept
aside, and count until the list has caught up.

Source of truth: docs/protocol/members.md#credentials, docs/protocol/members.md#changes-of-admins.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Annotated, Final

import msgspec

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
    Host,
    InvalidRecordError,
    Revoke,
    Signed,
    sign,
)
from weftnet.mesh.connection.key_handshake import Keyless

CLONED: Final = f"{CLONE_CAUSE}; {CLONE_REMEDY}"


class _Credentials(msgspec.Struct, frozen=True):
    admins: Signed
    records: Annotated[tuple[Signed, ...], msgspec.Meta(max_length=1)] = ()


def read_credentials(data: bytes) -> Change:
    """Decode credentials. Raises InvalidRecordError."""
    try:
        found = msgspec.msgpack.decode(data, type=_Credentials)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise InvalidRecordError(f"malformed credentials: {err}") from err
    return Change(found.admins, found.records)


def found_network(root: PrivateKey, admin: Host, keyless: Keyless) -> MemberList:
    """Make the list of a new network, with one admin."""
    admins = Admins(root.public, 1, (Admin(admin.name, admin.nick, admin.key, 1),), keyless)
    return MemberList(sign(admins, root, root.public))


class SignedRoster:
    """The :class:`~weftnet.mesh.connection.key_handshake.Roster` of the host with ``key``."""

    def __init__(self, key: PrivateKey, members: MemberList) -> None:
        self.key = key
        self.list = members
        #: The list has changed: the ID of its admins before, and the new records.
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

    def has_key(self, name: PeerName) -> bool:
        """Return whether a key is listed with this name."""
        return self.list.has_name(name)

    def refusal(self, name: PeerName, key: bytes) -> str:
        """Return why a peer with this name and key is no member; "" if it is one."""
        members, newer = self.list, self._newer
        revocation = members.revocations.get(key)
        if members.admits(name, key):
            return ""
        if newer is not None and newer.admits(name, key) and (not revocation or newer.admin(key)):
            return ""
        if revocation is not None:
            return f"the key of {revocation} is revoked"
        if (owner := members.owner(key)) is not None:
            return f"{name} has the key of the member {owner}, {CLONED}"
        return f"{name} with the key {fingerprint(key)} is not a member of this network"

    def credentials(self, peer_key: bytes, *, refused: bool) -> bytes:
        """Return the admins with this host's admission.

        A refused peer learns only what explains or ends its refusal: its revocation, or an unlock.
        """
        if refused:
            is_concerned = peer_key in self.list.revocations or self.keyless is not Keyless.NONE
            return self.credentials_of(peer_key, Revoke) if is_concerned else b""
        if self._own[0] != self.list.digest:
            self._own = self.list.digest, self.credentials_of(self.key.public)
        return self._own[1]

    def credentials_of(self, key: bytes, kind: type[Admit | Revoke] = Admit) -> bytes:
        """Return the admins, with a record of this kind about a key if there is one."""
        found = (
            one for one, entry in self.list.entries() if type(entry) is kind and entry.key == key
        )
        return msgspec.msgpack.encode(_Credentials(self.list.signed_admins, tuple(found)[:1]))

    def learn(self, credentials: bytes) -> None:
        """Accept a peer's credentials if they are valid."""
        with suppress(InvalidRecordError):
            change = read_credentials(credentials)
            if not self.list.is_replaced_by(change.admins):
                self.merge(change)
                return
            newer = self._newer or MemberList(change.admins)
            newer.merge(change)
            self._newer = newer
            # no member will send the rest of the list to a host that is none
            if self.key.public in newer.revocations or not self.list.owner(self.key.public):
                self.merge(newer.without())

    # --- as an admin -----------------------------------------------------------------------------

    @property
    def since(self) -> int:
        """The epoch since which this host is an admin; 0 if it is none."""
        admin = self.list.admin(self.key.public)
        return 0 if admin is None else admin.since

    def require_admin(self) -> None:
        """Raise ConfigError unless this host is an admin."""
        if not self.since:
            admins = ", ".join(map(str, self.list.admins.admins))
            raise ConfigError(
                f"this host is not an admin; run the command on {admins}, or appoint this host "
                "with the root key: weft admin add --root-key FILE"
            )

    def signed(self, kind: type[Admit | Revoke], hosts: Sequence[Host]) -> Change:
        """Return the admissions or revocations of some hosts; they are not merged yet.

        Raises:
            ConfigError: this host is no admin, or has signed too many records.
        """
        self.require_admin()
        if len(hosts) > self._room(kind):
            what = "admissions" if kind is Admit else "revocations"
            raise ConfigError(
                f"this admin has signed its limit of {SIGNED_MAX} {what}; appoint another one with "
                "'weft admin add', and use that"
            )
        return Change(self.list.signed_admins, self._sign(kind, hosts))

    def _room(self, kind: type[Admit | Revoke]) -> int:
        entries = (entry for _, entry in self.list.entries() if type(entry) is kind)
        return SIGNED_MAX - sum(entry.signer == self.key.public for entry in entries)

    def _sign(self, kind: type[Admit | Revoke], hosts: Iterable[Host]) -> tuple[Signed, ...]:
        entries = (kind(one.name, one.nick, one.key, self.key.public, self.since) for one in hosts)
        return tuple(sign(entry, self.key, self.list.network) for entry in entries)

    # --- with the root key -----------------------------------------------------------------------

    def with_keyless(self, root: PrivateKey, keyless: Keyless) -> Change:
        """Return the change that locks or unlocks the network. Raises ConfigError."""
        return Change(self._next_epoch(root, self.list.admins.admins, keyless))

    def with_admin(self, root: PrivateKey, host: Host) -> Change:
        """Return the change that appoints an admin. Raises ConfigError."""
        admins = self.list.admins
        if self.list.admin(host.key) is not None:
            return Change(self.list.signed_admins)
        if len(admins.admins) >= ADMINS_MAX:
            raise ConfigError(
                f"a network has at most {ADMINS_MAX} admins; remove one with 'weft admin remove'"
            )
        new = Admin(host.name, host.nick, host.key, admins.epoch + 1)
        return Change(self._next_epoch(root, (*admins.admins, new), admins.keyless))

    def invited_by(self, admin: Host) -> list[Host]:
        """List the members that depend on one admin's signature."""
        admits = [entry for _, entry in self.list.entries() if isinstance(entry, Admit)]
        others = {(each.name, each.key) for each in admits if each.signer != admin.key}
        members = self.list.members.items()
        return [each for pair, each in members if isinstance(each, Admit) and pair not in others]

    def without_admin(
        self, root: PrivateKey, admin: Host, dropped: Collection[bytes], *, revoke: bool
    ) -> Change:
        """Return the change that removes another admin, with its records signed again by this one.

        The hosts that it invited stay members, except those with the ``dropped`` keys. With
        ``revoke`` the admin does not stay a member either.

        Raises:
            ConfigError: this host is no admin or that admin itself, or has signed too many records.
        """
        self.require_admin()
        if admin.key == self.key.public:
            raise ConfigError(
                "an admin cannot remove itself, since another has to sign its records again; "
                "run the command on another admin"
            )
        entries = [entry for _, entry in self.list.entries()]
        invited = self.invited_by(admin)
        kept = [each for each in invited if each.key not in dropped] + ([] if revoke else [admin])
        # the revocation of a key that no other admin has admitted only documents it
        admitted = {e.key for e in entries if isinstance(e, Admit) and e.signer != admin.key}
        gone = [e for e in entries if isinstance(e, Revoke) and e.signer == admin.key]
        gone = [each for each in gone if each.key in self.list.revocations]  # not of an admin
        revoked = ([admin] if revoke else []) + [each for each in gone if each.key in admitted]
        documented = [each for each in invited if each.key in dropped]
        documented += [each for each in gone if each.key not in admitted]
        records = self.signed(Admit, kept).records + self.signed(Revoke, revoked).records
        # a stolen admin may have filled its limit, which must not use up ours
        records += self._sign(Revoke, documented[: (self._room(Revoke) - len(revoked)) // 2])
        rest = tuple(each for each in self.list.admins.admins if each.key != admin.key)
        return Change(self._next_epoch(root, rest, self.keyless), records)

    def _next_epoch(self, root: PrivateKey, admins: tuple[Admin, ...], keyless: Keyless) -> Signed:
        network = self.list.network
        if root.public != network:
            raise ConfigError(
                f"--root-key: this is the key {fingerprint(root.public)}, but the network's root "
                f"key is {fingerprint(network)}"
            )
        return sign(Admins(network, self.list.admins.epoch + 1, admins, keyless), root, network)
