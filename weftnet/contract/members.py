"""Records about the members of a network with host keys, for the API, status, metrics and web UI.

A member is a host whose name and public key are in the network's signed member list. An admin is a
member that may invite hosts, by giving them a token, and revoke them. A network is *locked* if it
accepts no host without a listed key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from enum import StrEnum
from typing import Final

import msgspec

#: Number of a key's digits that listings show, as :func:`weftnet.crypto.host_key.fingerprint` does.
KEY_SHOWN_LEN: Final = 20
#: The likely cause if two hosts have one key, and the remedy.
CLONE_CAUSE: Final = "as on a cloned disk"
CLONE_REMEDY: Final = (
    "find out which host is the copy; only there run 'weft reset --force', which disconnects its "
    "containers, and join it with a new token"
)
#: The remedy for a lost admin: the commands that appoint a new admin.
LOST_ADMIN_REMEDY: Final = (
    "run 'weft admin add --root-key FILE' on any member, or without the root key "
    "'weft admin new-root'"
)
#: Number of digits of a token's ID that listings show.
TOKEN_SHOWN_LEN: Final = 12


class MemberRole(StrEnum):
    """The role of a host in the member list. Listings show the roles in this order."""

    ADMIN = "admin"
    MEMBER = "member"
    #: A host with the password that has sent its key, and is not approved yet.
    WAITING = "waiting"
    #: A peer or an owner of addresses that has no key. Such a host prevents locking the network.
    KEYLESS = "keyless"
    #: A former member that was not revoked itself. Either the admin that admitted it was removed,
    #: or it joined with a token that a revocation had already invalidated.
    LAPSED = "lapsed"
    REVOKED = "revoked"

    @property
    def is_former(self) -> bool:
        """True for a host that was a member, and that the network refuses."""
        return self in (MemberRole.LAPSED, MemberRole.REVOKED)


class MemberRecord(msgspec.Struct, frozen=True, rename="pascal"):
    """One host of the member list.

    ``key`` is the host's public key in hex. ``signer`` names the admin that admitted or revoked it.
    ``replaced`` is true if the host is unreachable and a later member has the same nickname, as
    after a reinstallation. ``nick_name`` is the nickname with which the host joined. If the host
    has another nickname now, ``renamed_to`` holds the new one.
    """

    name: str
    nick_name: str
    key: str
    role: MemberRole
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
        """The current nickname, followed by the nickname at the time of joining if that differs."""
        if self.renamed_to and self.nick_name:
            return f"{self.renamed_to} (joined as {self.nick_name})"
        return self.current_nick

    def __str__(self) -> str:
        return f"{self.name}({self.current_nick})"


def by_name(members: Iterable[MemberRecord]) -> dict[str, MemberRecord]:
    """Return one record for each peer name. For a host that has joined again, it is the new one."""
    order = list(MemberRole)
    return {each.name: each for each in sorted(members, key=lambda each: -order.index(each.role))}


class MembersView(msgspec.Struct, frozen=True, rename="pascal"):
    """The member list of one node.

    ``network`` is the public root key in hex. It is "" if the Nodes of a Kubernetes cluster serve
    as the member list. ``key`` is this host's public key, and ``tokens`` is the number of valid
    tokens that this host has issued.
    """

    network: str
    locked: bool
    key: str
    members: tuple[MemberRecord, ...]
    tokens: int = 0

    @property
    def counts(self) -> dict[MemberRole, int]:
        """The number of hosts for each role."""
        found = Counter(each.role for each in self.members)
        return {role: found[role] for role in MemberRole}

    @property
    def summary(self) -> str:
        """The line that ``weft status`` shows about the members."""
        counts = self.counts
        members = counts.pop(MemberRole.MEMBER) + counts.pop(MemberRole.ADMIN)
        others = "".join(f", {count} {role}" for role, count in counts.items() if count)
        return f"{members} with host keys{others} ({'locked' if self.locked else 'unlocked'})"


class Invite(msgspec.Struct, frozen=True, rename="pascal"):
    """A new token, with what the invited host needs in order to join.

    ``options`` are the options of ``weft launch`` that all hosts must share. ``root_key_file`` is
    set if the request for this token has created the network's root key. ``needs_password`` is true
    if the network still admits hosts by password. Without the password, the new host would then
    reach only the hosts that have keys.
    """

    token: str
    options: tuple[str, ...]
    addresses: tuple[str, ...]
    root_key_file: str = ""
    id: str = ""
    needs_password: bool = False


class TokenState(msgspec.Struct, frozen=True, rename="pascal"):
    """A token that this host has issued.

    ``expires_at`` is Unix time. ``state`` is "valid", or the reason why the token is not valid.
    """

    id: str
    uses: int
    used: int
    expires_at: float
    state: str


class JoinResult(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of a launch with a token.

    ``applied`` is true if the token has changed this host's membership. If the host has left
    another network in order to join, ``left`` lists the other members of that network.
    """

    applied: bool
    left: tuple[str, ...] = ()
    warning: str = ""


class ChangeOutcome(msgspec.Struct, frozen=True, rename="pascal"):
    """The result of a change to the member list.

    - ``hosts``: the hosts that the change is about.
    - ``unconfirmed``: the hosts that did not confirm the change.
    - ``owners``: the peer names of revoked hosts that still own parts of the IPAM ring.
    - ``write_error``: why this host could not store the change. The host enforces it nevertheless.
    - ``unchanged``: the ``hosts`` that were already revoked, or were already no longer admins.
    - ``connected``: the ``owners`` that were reachable until the change.
    - ``old_admins``: always empty. The command of 0.6.0 reports a fault if the key is missing.
    """

    hosts: tuple[str, ...] = ()
    unconfirmed: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    write_error: str = ""
    unchanged: tuple[str, ...] = ()
    connected: tuple[str, ...] = ()
    old_admins: tuple[str, ...] = ()
