"""The content of a host's key files (:mod:`weftnet.state.key_files`). Every function blocks."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.crypto.host_key import PrivateKey
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import Admit, Revoke, Signed
from weftnet.members.tokens import Invitation, Invitations
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import PasswordRecord

FORMAT: Final = 1
_REJOIN: Final = "move it away, and launch with --join and a new token"


class Stored(NamedTuple):
    """A host's key, its member list, and the tokens that it has made."""

    key: PrivateKey
    members: MemberList
    invitations: Invitations = Invitations()


class _Head(msgspec.Struct):
    format: int


class _File(_Head):
    admins: Signed
    records: tuple[Signed, ...]
    lapsed: tuple[Admit | Revoke, ...]
    invitations: tuple[Invitation, ...]


def load_key(files: KeyFiles) -> PrivateKey:
    """Return this host's key, which is made if there is none. Raises ConfigError."""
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
        members = MemberList.restore(Change(file.admins, file.records), file.lapsed)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise StartRefusedError(
            f"--db-prefix: {files.members} is damaged ({err}); {_REJOIN}"
        ) from err
    return Stored(load_key(files), members, Invitations(file.invitations))


def save(files: KeyFiles, members: MemberList, invitations: Invitations) -> None:
    """Store the list and the tokens; from then on the node never starts unencrypted by mistake.

    Raises:
        ConfigError: the disk refuses the write.
    """
    file = _File(FORMAT, *members.without(), members.lapsed, invitations.all)
    PasswordRecord(files.db_prefix).save(True)
    key_files.write(files.members, msgspec.json.encode(file))
