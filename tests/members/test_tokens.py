"""Tokens as people pass them on, the inviter's table, and its decision about a newcomer."""

from __future__ import annotations

import textwrap

import pytest

from tests.members.hosts import ROOT, admit, appointed, founder, host_of, key_of, revoke
from tests.sim.mesh.net import name_of
from weftnet.members import tokens
from weftnet.members.admission import decide
from weftnet.members.tokens import Invitations, Token, TokenError
from weftnet.mesh.connection.key_handshake import Hello

TOKEN = Token(key_of(1).public, bytes(range(16)), (("192.0.2.1", 6783), ("2001:db8::1", 16783)))
TEXT = TOKEN.encode()
LINES = textwrap.wrap(TEXT, 37)


@pytest.mark.parametrize(
    "text",
    [
        TEXT,
        f"  {TEXT}\r\n",
        TEXT.upper(),
        f"`{TEXT}`.",
        f"\u201c{TEXT}\u201d, and then tell me",
        "\n".join(f"> {line}" for line in LINES),
        "\u00ad\u200b\u00a0".join(LINES),
        "-\n".join(LINES),
        " \\\n".join(LINES),
        f"[weft1]$ weft launch --detach --join {TEXT}\n[weft1]$",
    ],
)
def test_a_wrapped_or_padded_token_works(text):
    assert Token.parse(text) == TOKEN


def test_each_truncation_and_each_wrong_character_is_named():
    for length in range(len(tokens.PREFIX), len(TEXT)):
        with pytest.raises(TokenError, match="truncated"):
            Token.parse(TEXT[:length])
    for at in range(len(tokens.PREFIX), len(TEXT) - 1):
        with pytest.raises(TokenError, match=r"damaged|truncated") as raised:
            Token.parse(TEXT[:at] + ("a" if TEXT[at] != "a" else "b") + TEXT[at + 1 :])
        assert TEXT[10:20] not in str(raised.value)


@pytest.mark.parametrize("text", ["", "192.0.2.1", "x" * 100_000])
def test_other_text_is_no_token(text):
    with pytest.raises(TokenError, match="no token"):
        Token.parse(text)


def test_the_secret_is_in_no_repr():
    assert repr(TOKEN.secret) not in repr(TOKEN) + repr(Hello(bytes(6), secret=TOKEN.secret))


class Inviter:
    def __init__(self, uses=1):
        self.roster = founder()
        self.invitations, self.secret = Invitations().with_new(uses, 900, 1000, 1, ())

    def join(self, number, key=None, now=1001.0, secret=None):
        request = Hello(name_of(number).octets, secret=secret or self.secret, nick=f"host{number}")
        decision = decide(self.roster, self.invitations, request, key_of(key or number).public, now)
        if decision.change is not None:
            self.roster.merge(decision.change)
            self.invitations = decision.invitations
        return decision


def test_a_token_admits_its_uses_and_a_retry_takes_none():
    inviter = Inviter(uses=2)
    assert inviter.join(2).change
    assert inviter.join(2, now=1e9) == ("", False, None, None)
    assert inviter.join(3).change
    assert "2 uses are used" in inviter.join(4).refusal
    assert inviter.secret not in repr(inviter.invitations.all).encode()


def test_only_the_inviters_clock_ends_a_token():
    assert "expired, 5 min ago" in Inviter().join(2, now=1900 + 300).refusal
    assert Inviter().join(2, now=0).change


def test_other_refusals():
    inviter = Inviter(uses=9)
    admit(inviter.roster, 2, 3)
    revoke(inviter.roster, 3)
    assert "does not know this token" in inviter.join(4, secret=b"guess").refusal
    assert "name is taken" in inviter.join(2, key="other").refusal
    assert "cloned disk" in inviter.join(4, key=2).refusal
    assert inviter.join(3).needs_new_key
    assert not inviter.join(3, secret=b"guess").needs_new_key
    inviter.invitations = inviter.invitations.cancelled()
    assert "cancelled" in inviter.join(4).refusal


def test_a_revoked_host_cannot_return_by_the_token_that_it_still_has():
    inviter = Inviter(uses=9)
    inviter.join(2)
    revoke(inviter.roster, 2)
    assert "a host that used it is revoked" in inviter.join(2, key="new").refusal


def test_the_tokens_of_a_removed_admin_lapse_for_good():
    inviter = Inviter()
    other = appointed(inviter.roster, 2)
    other.merge(other.without_admin(ROOT, host_of(1), (), revoke=False))
    inviter.roster.merge(other.list.without())
    assert "lapsed" in inviter.join(3).refusal
    inviter.roster.merge(inviter.roster.with_admin(ROOT, host_of(1)))
    assert "lapsed" in inviter.join(3).refusal


def test_ended_tokens_make_room_for_new_ones(monkeypatch):
    monkeypatch.setattr(tokens, "INVITATIONS_MAX", 2)
    table = Invitations().with_new(1, 10, 0, 1, ())[0].with_new(1, 99, 0, 1, ())[0]
    with pytest.raises(TokenError, match="2 tokens of this host are valid"):
        table.with_new(1, 10, 5, 1, ())
    assert [each.expires_at for each in table.with_new(1, 10, 50, 1, ())[0].all] == [99, 60]
