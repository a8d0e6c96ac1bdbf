"""The inviter's decision whether to admit a host that presents a token. Sans-IO.

Ref: docs/protocol/members.md#joining.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError
from weftnet.base.names import UNKNOWN_PEER, PeerName
from weftnet.members.invitations import Invitations
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import Host
from weftnet.members.roster import CLONED, SignedRoster, revoking
from weftnet.mesh.connection.key_handshake import TEXT_LEN_MAX, Hello

_NEW_TOKEN: Final = "make a new one with 'weft invite'"


class Decision(NamedTuple):
    """The inviter's decision. Store ``change`` and ``invitations`` before sending the response."""

    refusal: str = ""
    needs_new_key: bool = False
    change: Change | None = None
    invitations: Invitations | None = None

    def response(
        self, roster: SignedRoster, own: PeerName, key: bytes, settings: dict[str, str]
    ) -> Hello:
        """Return the response to the host with ``key``. Call this after storing the decision."""
        if self.refusal:
            refusal = self.refusal[:TEXT_LEN_MAX]
            return Hello(own.octets, refusal=refusal, needs_new_key=self.needs_new_key)
        is_dry_run = roster.list.owner(key) is None
        credentials = roster.credentials_of(key)
        return Hello(own.octets, credentials, is_dry_run=is_dry_run, settings=settings)


def decide(
    roster: SignedRoster, invitations: Invitations, request: Hello, key: bytes, now: float
) -> Decision:
    """Decide on the request of a host that has proved that it has ``key``; ``now`` is Unix time."""
    members, name = roster.list, PeerName(request.name)
    if members.admits(name, key):
        return Decision()
    if (token := invitations.find(request.secret)) is None:
        return Decision(f"the inviter does not know this token; {_NEW_TOKEN}")
    token = token.current(roster, now)
    if refusal := token.refusal(now):
        return Decision(f"{refusal}; {_NEW_TOKEN}")
    if members.has_ended(key):
        return Decision("this host's key is revoked", needs_new_key=True)
    if (refusal := _conflict(members, name, key)) or request.is_dry_run:
        return Decision(refusal)
    try:
        change = roster.admitting(Host.of(name, request.nick, key), token.id, token.invited, now)
    except ConfigError as err:
        return Decision(str(err))
    return Decision(change=change, invitations=invitations.with_use(token))


def _conflict(members: MemberList, name: PeerName, key: bytes) -> str:
    """Return why a new member cannot have this name or key; "" if it can."""
    if (owner := members.owner(key)) is not None:
        return f"this host has the key of the member {owner}, {CLONED}"
    if name == UNKNOWN_PEER:
        return f"the name {name} is reserved"
    if not members.has_name(name):
        return ""
    taken_by = next(each for each in members.members.values() if each.peer == name)
    return (
        f"the name is taken by the member {taken_by}; if that is this host's entry from before a "
        f"reinstallation, run '{revoking(members, taken_by.key)}' on an admin and make a new "
        "token; otherwise give another --name"
    )
