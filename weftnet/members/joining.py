"""The decisions of a host that is given a token: whether to join, and what to store then. Sans-IO.

The host decides by its own state, and applies each token only once. A token does not take the host
out of a network that has other members, with two exceptions. The first is that the inviter is one
of these members and has made a new root key. The second is that the inviter is already a peer and
the network is *unlocked*, that is, also accepts hosts without a listed key.

:mod:`weftnet.members.join_client` makes the connections, and :mod:`weftnet.members.admission` is
the inviter's side.

Ref: docs/protocol/members.md#joining.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.contract.members import JoinResult
from weftnet.crypto.host_key import PrivateKey
from weftnet.members.member_list import MemberList
from weftnet.members.records import InvalidRecordError
from weftnet.members.roster import CLONED, read_credentials
from weftnet.members.storage import History, Stored
from weftnet.members.tokens import Token
from weftnet.mesh.connection.key_handshake import Hello, Keyless

_SHOWN_MAX: Final = 10
DISTRUSTED: Final = (
    "the token is ignored, since this host is a member of another network; remove the token; only "
    "if the host is to move, run 'weft reset' first, which disconnects its containers"
)


class Newcomer(NamedTuple):
    """The host that is given a token.

    ``addresses`` are its own IP addresses. ``known`` are its present and recent peers.
    ``connected`` describes the peers that it reaches now, for error messages.
    """

    name: PeerName
    nick: str
    addresses: Collection[str] = ()
    known: Collection[PeerName] = ()
    connected: Collection[str] = ()


class Verdict(enum.Enum):
    """What a host does with a token."""

    #: Ignore the token: the host has seen it before, or is a member of the token's network.
    IGNORE = enum.auto()
    #: Ignore the token with a warning. It is for another network, but the host may have used it,
    #: since its stored history is partial.
    DISTRUST = enum.auto()
    #: Ask the inviter, if it is reachable. The host is a member by its own list, but that list may
    #: be older than the inviter's.
    ASK = enum.auto()
    JOIN = enum.auto()


def judge(token: Token, host: Newcomer, known: Stored | None) -> Verdict:
    """Decide what a host does with a token; ``known`` is the host's stored state, if it has any.

    Raises:
        ConfigError: the token would take the host out of its network, or the host is a clone.
    """
    if known is not None and token.id in known.history.tokens:
        return Verdict.IGNORE
    if known is not None and token.inviter == known.key.public:
        is_elsewhere = not any(ip in host.addresses for ip, _ in token.addresses)
        is_unknown = known.invitations.find(token.secret) is None
        if _is_of(token, known.members) and is_unknown and is_elsewhere:
            raise ConfigError(f"--join: this host has the inviter's key, {CLONED}")
        return Verdict.IGNORE
    is_of_peer = token.peer is None or token.peer in host.known
    if known is not None and known.members.admits(host.name, known.key.public):
        return _judge_member(token, known, is_of_peer=is_of_peer)
    if host.connected and not is_of_peer and not (known and _is_of(token, known.members)):
        raise _would_leave(host.connected)
    return Verdict.JOIN


def _judge_member(token: Token, known: Stored, *, is_of_peer: bool) -> Verdict:
    members = known.members
    if _is_of(token, members):
        return Verdict.IGNORE if token.stamp == members.stamp else Verdict.ASK
    is_of_member = members.owner(token.inviter) is not None
    # One mesh has two root keys if the first 'weft invite' was run on two of its hosts. The host
    # may then change from one member list to the other.
    is_rival = is_of_peer and members.admins.keyless is not Keyless.NONE
    if not token.network:
        # A token with one block names no network. Only its inviter knows if the root key is new.
        if is_of_member:
            return Verdict.ASK
        if members.has_ended(token.inviter):
            return Verdict.IGNORE
        if known.history.is_partial and not is_rival:
            return Verdict.DISTRUST
    is_former = any(_begins(each, token) for each in known.history.networks)
    if (others := other_members(known)) and not (is_rival or (is_of_member and not is_former)):
        raise _would_leave(others)
    return Verdict.JOIN


def noted(token: Token, known: Stored) -> Stored:
    """Return the stored state with the token added to its history."""
    if token.id in known.history.tokens:
        return known
    return known._replace(history=known.history.with_token(token.id))


def conclude(
    token: Token, name: PeerName, key: PrivateKey, known: Stored | None, response: Hello
) -> Stored:
    """Return the state to store after the inviter has admitted ``key``.

    Raises:
        ConfigError: the response is not valid, or this host knows that the admission has ended.
    """
    try:
        change = read_credentials(response.credentials)._replace(extra=())
        members = MemberList(change.admins)
        is_same = known is not None and known.members.network == members.network
        if known is not None and is_same:
            members = known.members.copy()
        members.merge(change)
    except InvalidRecordError as err:
        raise ConfigError(f"--join: the inviter's response is not valid: {err}") from err
    if token.network and not _is_of(token, members):
        raise ConfigError("--join: the inviter has another root key by now; make a new token")
    if not members.admits(name, key.public):
        raise ConfigError(
            "--join: the token has ended, which its inviter has not learned yet; make a new one "
            "on an admin that is connected"
        )
    if known is None:
        return Stored(key, members, history=History((token.id,)))
    known = noted(token, known)
    if is_same:
        return known._replace(key=key, members=members)
    if not token.network and members.network in known.history.networks and other_members(known):
        # The token is old, and its inviter has stayed in a network that this host has left.
        return known
    return Stored(key, members, history=known.history.with_network(known.members.network))


def outcome(name: PeerName, known: Stored | None, stored: Stored) -> JoinResult:
    """Describe how ``stored``, the result of :func:`conclude`, differs from the state ``known``."""
    if known is None:
        return JoinResult(applied=True)
    is_member = known.members.admits(name, known.key.public)
    if known.members.network != stored.members.network:
        others = known.members.members.values() if is_member else ()
        left = sorted(str(each) for each in others if not stored.members.has_name(each.peer))
        return JoinResult(applied=True, left=tuple(left))
    return JoinResult(applied=not is_member or known.key.public != stored.key.public)


def other_members(known: Stored) -> list[str]:
    """List the members besides this host."""
    members = known.members.members.values()
    return sorted(str(each) for each in members if each.key != known.key.public)


def _is_of(token: Token, members: MemberList) -> bool:
    return _begins(members.network, token)


def _begins(network: bytes, token: Token) -> bool:
    return bool(token.network) and network.startswith(token.network)


def _would_leave(others: Collection[str]) -> ConfigError:
    return ConfigError(
        "--join: the token is of another network, so this host would leave "
        f"{list_some(sorted(others), _SHOWN_MAX)}; if the inviter has lost this network, as by a "
        "reinstallation, give it a token of this one; only if this host is to move, run "
        "'weft reset' first, which disconnects its containers"
    )
