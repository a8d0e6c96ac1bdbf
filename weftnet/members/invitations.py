"""The table of the tokens that this host has made as an *inviter*, for new hosts to join. Sans-IO.

Only the inviter knows a token, and it stores only the hash of the secret. So one clock decides when
a token expires, and one counter decides when it is used up. The member list records the uses and
the cancellation too, in case the inviter is restored from a backup.

Any revocation ends all older tokens, since the revoked host may have a copy of each of them.

Ref: docs/protocol/members.md#tokens.
"""

from __future__ import annotations

import enum
import hashlib
import secrets
from collections.abc import Container, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.members.records import TOKEN_ID_LEN, Admit
from weftnet.members.roster import SignedRoster
from weftnet.members.tokens import SECRET_LEN

#: Maximum number of tokens that an inviter remembers, whether they are valid or not.
INVITATIONS_MAX: Final = 1024
TTL_MAX_S: Final = 366 * 24 * 3600.0
#: Largest backward step of the clock, as when NTP corrects it, that leaves a new token valid.
_CLOCK_STEP_S: Final = 300.0


class End(enum.StrEnum):
    """Why a token admits no further host."""

    USED = "used"
    EXPIRED = "expired"
    CANCELLED = "cancelled"
    LAPSED = "lapsed"
    REVOKED = "ended by a revocation"
    #: This is the only reason that is not final: the token is valid again when the clock advances.
    CLOCK = "made after the present time"


class Invitation(msgspec.Struct, frozen=True):
    """What the inviter stores about a token. ``made_at`` and ``expires_at`` are Unix time.

    ``uses`` is the number of remaining uses. ``since`` is the *epoch* (the version of the list of
    admins) in which the inviter was appointed an admin. ``invited`` and ``revoked_digest`` are the
    member list's time and its digest of the revoked keys when the token was made. ``end`` says why
    the token is no longer valid. ``is_cancelled`` is only read, from files that have no ``end``.
    """

    hash: bytes
    expires_at: float
    uses: int
    since: int
    used: int = 0
    made_at: float = 0.0
    invited: int = 0
    revoked_digest: bytes = b""
    is_cancelled: bool = False
    end: End | None = None

    @property
    def id(self) -> bytes:
        """The token's ID."""
        return self.hash[:TOKEN_ID_LEN]

    def current(self, roster: SignedRoster, now: float) -> Invitation:
        """Return the token with its uses and its ``end`` updated from the list and the clock."""
        members = roster.list
        used = max(self.used, members.token_uses[self.id])
        uses = self.uses + self.used - used
        ends = (
            (End.USED, uses <= 0),
            (self.end, self.end is not None),
            (End.CANCELLED, self.id in members.cancelled),
            (End.EXPIRED, now >= self.expires_at),
            (End.LAPSED, self.since != roster.since),
            (End.REVOKED, self.revoked_digest != members.revoked_digest),
            (End.CLOCK, now < self.made_at - _CLOCK_STEP_S),
        )
        end = next((each for each, holds in ends if holds), None)
        return replace(self, uses=uses, used=used, end=end)

    def refusal(self, now: float) -> str:
        """Return the text that explains why the token has ended; "" if it is valid."""
        match self.end:
            case None:
                return ""
            case End.USED if self.used > 1:
                return f"the token's {self.used} uses are used"
            case End.USED:
                return "the token is used"
            case End.EXPIRED if now >= self.expires_at:
                late = _duration(now - self.expires_at)
                return f"the token has expired, {late} ago by the inviter's clock"
            case _:
                return _REFUSALS[self.end]


_REFUSALS: Final = {
    End.EXPIRED: "the token has expired",
    End.CANCELLED: "the token was cancelled",
    End.LAPSED: "the token has lapsed, since its inviter was removed as an admin",
    End.REVOKED: "the token has ended, since a host was revoked after it was made",
    End.CLOCK: "the inviter's clock has gone back to before the token was made",
}


class Invitations:
    """The tokens of one inviter.

    The table is immutable. A change returns a new table, which the caller stores before using it.
    """

    def __init__(self, invitations: Iterable[Invitation] = ()) -> None:
        self.all = tuple(invitations)

    def find(self, secret: bytes) -> Invitation | None:
        """Return the token with this secret; None if there is none."""
        hashed = hashlib.sha256(secret).digest()
        return next((each for each in self.all if each.hash == hashed), None)

    def current(self, roster: SignedRoster, now: float) -> list[Invitation]:
        """List the tokens, each updated by :meth:`Invitation.current`."""
        return [each.current(roster, now) for each in self.all]

    def valid(self, roster: SignedRoster, now: float) -> list[Invitation]:
        """List the tokens that admit a further host."""
        return [each for each in self.current(roster, now) if each.end is None]

    def settled(self, roster: SignedRoster, now: float) -> Invitations:
        """Return the table with each final end recorded, so that no clock step revives a token."""
        pairs = zip(self.all, self.current(roster, now), strict=True)
        return Invitations(old if new.end is End.CLOCK else new for old, new in pairs)

    def with_new(
        self, roster: SignedRoster, uses: int, ttl_s: float, now: float
    ) -> tuple[Invitations, bytes]:
        """Return the table with a new token, and that token's secret.

        Raises:
            ConfigError: too many tokens are valid, or this admin can sign no further admission.
        """
        roster.require_room(Admit, 1)
        kept = list(self.all)
        if len(kept) >= INVITATIONS_MAX:
            ended = next((each for each in kept if each.current(roster, now).end), None)
            if ended is None:
                raise ConfigError(
                    f"{INVITATIONS_MAX} tokens of this host are valid; run 'weft invite --cancel', "
                    "and use --uses for many hosts"
                )
            kept.remove(ended)
        secret, members = secrets.token_bytes(SECRET_LEN), roster.list
        new = Invitation(
            hashlib.sha256(secret).digest(),
            now + ttl_s,
            uses,
            roster.since,
            made_at=now,
            invited=members.time(now),
            revoked_digest=members.revoked_digest,
        )
        return Invitations((*kept, new)), secret

    def with_use(self, token: Invitation) -> Invitations:
        """Return the table with one more use of a valid token."""
        used = replace(token, uses=token.uses - 1, used=token.used + 1)
        return Invitations(used if each.hash == token.hash else each for each in self.all)

    def cancelled(self, ids: Container[bytes]) -> Invitations:
        """Return the table in which these tokens are cancelled."""
        return Invitations(
            replace(each, end=End.CANCELLED) if each.id in ids else each for each in self.all
        )


def _duration(seconds: float) -> str:
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{seconds:.0f} s"
