"""The members of a network with host keys, as the API, status, metrics and the web UI show them."""

from __future__ import annotations

from collections import Counter
from enum import StrEnum
from typing import Final

import msgspec

#: The digits of a key that listings show, as :func:`weftnet.crypto.host_key.fingerprint` does.
KEY_SHOWN_LEN: Final = 20
#: The likely cause if two hosts have one key, and the remedy.
CLONE_CAUSE: Final = "as on a cloned disk"
CLONE_REMEDY: Final = (
    "find out which host is the copy; only there run 'weft reset --force', which disconnects its "
    "containers, and join it with a new token"
)
#: The ways to a new admin.
LOST_ADMIN_REMEDY: Final = (
    "run 'weft admin add --root-key FILE' on any member, or without the root key "
    "'weft admin new-root'"
)
#: The digits of a token's ID that listings show.
TOKEN_SHOWN_LEN: Final = 12


class Role(StrEnum):
    """What a host is in the member list, in the order of listings."""

    ADMIN = "admin"
    MEMBER = "member"
    #: A host with the password that has sent its key, and is not approved yet.
    WAITING = "waiting"
    #: A peer or an owner of addresses without a key, which keeps the network from being locked.
    KEYLESS = "keyless"
    #: A host whose admission has ended with its admin, or whose token had ended.
    LAPSED = "lapsed"
    REVOKED = "revoked"


class Member(msgspec.Struct, frozen=True, rename="pascal"):
    """One host. ``key`` is its public key in hex; ``signer`` names who admitted or revoked it.

    ``replaced``: it is unreachable, and a later member has its nickname, as after a reinstallation.
    ``nick_name`` is the nickname with which it joined, and ``renamed_to`` another that it has now.
    """

    name: str
    nick_name: str
    key: str
    role: Role
    reachable: bool = False
    signer: str = ""
    replaced: bool = False
    renamed_to: str = ""

    @property
    def current_nick(self) -> str:
        """The nickname under which every status shows the host."""
        return self.renamed_to or self.nick_name

    @property
    def label(self) -> str:
        """The current nickname, and that of the join if it differs."""
        if self.renamed_to and self.nick_name:
            return f"{self.renamed_to} (joined as {self.nick_name})"
        return self.current_nick

    def __str__(self) -> str:
        return f"{self.name}({self.current_nick})"


class MembersView(msgspec.Struct, frozen=True, rename="pascal"):
    """The member list of one node.

    ``network`` is the public root key in hex, "" where a cluster's Nodes are the list. ``key`` is
    this host's, and ``tokens`` the number of its tokens that are valid.
    """

    network: str
    locked: bool
    key: str
    members: tuple[Member, ...]
    tokens: int = 0

    @property
    def counts(self) -> dict[Role, int]:
        """The number of hosts for each role."""
        found = Counter(each.role for each in self.members)
        return {role: found[role] for role in Role}

    @property
    def summary(self) -> str:
        """The line for status."""
        counts = self.counts
        members = counts.pop(Role.MEMBER) + counts.pop(Role.ADMIN)
        others = "".join(f", {count} {role}" for role, count in counts.items() if count)
        return f"{members} with host keys{others} ({'locked' if self.locked else 'unlocked'})"


class Invite(msgspec.Struct, frozen=True, rename="pascal"):
    """A new token. ``options`` are those of ``weft launch`` that all hosts have to share.

    ``root_key_file`` is set if the token's request has made the network's root key.
    ``needs_password``: without the password, the new host reaches only hosts that have keys.
    """

    token: str
    options: tuple[str, ...]
    addresses: tuple[str, ...]
    root_key_file: str = ""
    id: str = ""
    needs_password: bool = False


class TokenState(msgspec.Struct, frozen=True, rename="pascal"):
    """A token of this host. ``expires_at`` is Unix time; ``state`` is "valid", or why it is not."""

    id: str
    uses: int
    used: int
    expires_at: float
    state: str


class Joined(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of a launch with a token: whether it has changed this host's membership.

    ``left`` are the other members of a network that the host has left for it.
    """

    applied: bool
    left: tuple[str, ...] = ()
    warning: str = ""


class Outcome(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of a change: the ``hosts`` that it is about, and those that did not confirm it.

    ``owners`` are the peer names of revoked hosts that still own addresses. ``old_admins`` are
    of release 0.4, whose tokens a revocation does not end. ``write_error`` says why this host,
    which enforces the change, could not store it. ``unchanged`` are those of ``hosts`` that were
    already revoked, or no admins any more. ``connected`` are those of ``owners`` that were
    reachable until the change.
    """

    hosts: tuple[str, ...] = ()
    unconfirmed: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    old_admins: tuple[str, ...] = ()
    write_error: str = ""
    unchanged: tuple[str, ...] = ()
    connected: tuple[str, ...] = ()
