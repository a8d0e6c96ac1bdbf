"""The inviter's decision about a request to join. Sans-IO.

Source of truth: docs/protocol/members.md#joining.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError
from weftnet.base.names import UNKNOWN_PEER, PeerName
from weftnet.members.member_list import Change
from weftnet.members.records import Admit, Host
from weftnet.members.roster import CLONED, SignedRoster
from weftnet.members.tokens import Invitations
from weftnet.mesh.connection.key_handshake import Hello

_NEW_TOKEN: Final = "make a new one with 'weft invite'"


class Decision(NamedTuple):
    """A decision. The ``change`` and the ``invitations`` have to be stored before the response."""

    refusal: str = ""
    needs_new_key: bool = False
    change: Change | None = None
    invitations: Invitations | None = None


def decide(
    roster: SignedRoster, invitations: Invitations, request: Hello, key: bytes, now: float
) -> Decision:
    """Decide about the host that has proved ``key``; ``now`` is Unix time."""
    members, name = roster.list, PeerName(request.name)
    if members.admits(name, key):
        return Decision()
    if refusal := invitations.refusal(request.secret, now, roster.since, members.revocations):
        return Decision(f"{refusal}; {_NEW_TOKEN}")
    if key in members.revocations:
        return Decision("this host's key is revoked", needs_new_key=True)
    if (owner := members.owner(key)) is not None:
        return Decision(f"this host has the key of the member {owner}, {CLONED}")
    if name == UNKNOWN_PEER:
        return Decision(f"the name {name} is reserved")
    if members.has_name(name):
        taken_by = next(each for each in members.members.values() if each.peer == name)
        return Decision(
            f"the name is taken by the member {taken_by}; if this host replaces that one, run "
            f"'weft revoke {name}' on an admin first, else give another --name"
        )
    try:
        change = roster.signed(Admit, [Host.of(name, request.nick, key)])
    except ConfigError as err:
        return Decision(str(err))
    return Decision(change=change, invitations=invitations.with_use(request.secret, key))
