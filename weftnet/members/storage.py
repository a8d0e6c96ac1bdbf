"""Reading and writing a host's key and member list.

:mod:`weftnet.state.key_files` names the files and writes them safely; this module defines their
content. Every public function blocks on the disk.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.crypto.host_key import PrivateKey
from weftnet.members.invitations import TTL_MAX_S, End, Invitation, Invitations
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import Admit, Revoke, Signed
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import PasswordRecord

FORMAT: Final = 1
_HISTORY_MAX: Final = 1024
_REJOIN: Final = "move it away, and launch with --join and a new token"


class History(msgspec.Struct, frozen=True):
    """The IDs of the tokens that a host was given, and the root keys of the networks it has left.

    ``is_partial`` is True if the stored list came without a history, so that neither is complete.
    ``is_default`` is True if the host's first invitation has made the list, on a node that was
    locked by default.
    """

    tokens: tuple[bytes, ...] = ()
    networks: tuple[bytes, ...] = ()
    is_partial: bool = False
    is_default: bool = False

    def with_token(self, token: bytes) -> History:
        """Return the history with a further token."""
        return replace(self, tokens=(*self.tokens, token)[-_HISTORY_MAX:])

    def with_network(self, network: bytes) -> History:
        """Return the history with a further root key."""
        return replace(self, networks=(*self.networks, network)[-_HISTORY_MAX:])


class Stored(NamedTuple):
    """Everything that a host stores about its membership.

    ``invitations`` are the tokens that it has made. ``renamed`` has the current nicknames of the
    members that have changed their nickname, by their keys in hex.
    """

    key: PrivateKey
    members: MemberList
    invitations: Invitations = Invitations()
    history: History = History()
    renamed: Mapping[str, str] = MappingProxyType({})


class _Head(msgspec.Struct):
    format: int


class _File(_Head):
    admins: Signed
    records: tuple[Signed, ...]
    lapsed: tuple[Admit | Revoke, ...]
    invitations: tuple[Invitation, ...]
    extra: tuple[Signed, ...] = ()
    history: History = History(is_partial=True)
    renamed: dict[str, str] = {}


class _Users(msgspec.Struct):
    keys: tuple[bytes, ...] = ()


class _OldFile(msgspec.Struct):
    """The part that only the first format of the file has: the keys that have used each token."""

    invitations: tuple[_Users, ...]


def load_key(files: KeyFiles) -> PrivateKey:
    """Return this host's key; create and store one if there is none. Raises ConfigError."""
    if (content := key_files.read(files.key)) is None:
        return replace_key(files)
    try:
        return PrivateKey.from_pem(content)
    except ValueError as err:
        raise StartRefusedError(f"--db-prefix: {files.key} is damaged ({err}); {_REJOIN}") from err


def replace_key(files: KeyFiles) -> PrivateKey:
    """Make and store a new key for this host. Raises ConfigError."""
    key = PrivateKey.generate()
    key_files.write(files.key, key.to_pem())
    return key


def make_next_key(files: KeyFiles) -> PrivateKey:
    """Make the key that replaces a revoked one once the inviter admits it. Raises ConfigError."""
    key = PrivateKey.generate()
    # Store the key first: the inviter may admit it, and the response may then be lost.
    key_files.write(files.next_key, key.to_pem())
    return key


def load_joining_key(files: KeyFiles) -> PrivateKey:
    """Return the new key of an unfinished join, or else this host's key. Raises ConfigError."""
    try:
        return PrivateKey.from_pem(key_files.read(files.next_key) or b"")
    except ValueError:
        return load_key(files)


def load(files: KeyFiles) -> Stored | None:
    """Read the files; return None if the host has no member list. Raises ConfigError."""
    if (content := key_files.read(files.members)) is None:
        return None
    try:
        if (found := msgspec.json.decode(content, type=_Head).format) != FORMAT:
            raise ConfigError(
                f"--db-prefix: {files.members} has format {found}, this release knows {FORMAT}; "
                "use the release that wrote it"
            )
        file = msgspec.json.decode(content, type=_File)
        members = MemberList.restore(Change(file.admins, file.records, file.extra), file.lapsed)
        users = msgspec.json.decode(content, type=_OldFile).invitations
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise StartRefusedError(
            f"--db-prefix: {files.members} is damaged ({err}); {_REJOIN}"
        ) from err
    pairs = zip(file.invitations, users, strict=True)
    invitations = Invitations(_converted(each, used.keys, members) for each, used in pairs)
    return Stored(load_key(files), members, invitations, file.history, file.renamed)


def _converted(found: Invitation, keys: tuple[bytes, ...], members: MemberList) -> Invitation:
    """Convert a stored token that has no ``revoked_digest``; return any other token unchanged.

    A revocation has ended such a token only if the revoked host had used the token.
    """
    if found.revoked_digest:
        return found
    end = End.REVOKED if any(key in members.revocations for key in keys) else None
    end = End.CANCELLED if found.is_cancelled else end
    return replace(
        found,
        uses=found.uses - len(keys),
        used=len(keys),
        made_at=found.expires_at - TTL_MAX_S,
        invited=members.time(0),
        revoked_digest=members.revoked_digest,
        end=end,
    )


def remove_unused(files: KeyFiles) -> None:
    """Remove a list that a node has by default, if no other host has ever been on it.

    Raises:
        ConfigError: a file cannot be read or removed.
    """
    if (stored := load(files)) is None or not stored.history.is_default:
        return
    if len(stored.members.members) == 1 and not stored.members.former_names:
        files.remove()


def save(files: KeyFiles, stored: Stored) -> None:
    """Store everything except the key.

    This also records that the node encrypts, so that it never starts unencrypted by mistake.

    Raises:
        ConfigError: the disk refuses the write.
    """
    (admins, records, extra), lapsed = stored.members.without(), stored.members.lapsed
    tokens, renamed = stored.invitations.all, dict(stored.renamed)
    file = _File(FORMAT, admins, records, lapsed, tokens, extra, stored.history, renamed)
    PasswordRecord(files.db_prefix).save(True)
    key_files.write(files.members, msgspec.json.encode(file))


def save_with_key(files: KeyFiles, stored: Stored) -> None:
    """Store everything, including the key, which may be new. Raises ConfigError."""
    key_files.write(files.key, stored.key.to_pem())
    save(files, stored)
    key_files.remove(files.next_key)
