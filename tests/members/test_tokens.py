"""Tests of join tokens: their text form, the inviter's table, and the admission of a new host."""

from __future__ import annotations

import textwrap

import pytest

from tests.members.hosts import NOW, ROOT, admit, appointed, founder, host_of, key_of, revoke
from tests.sim.mesh.net import name_of
from weftnet.base.errors import ConfigError
from weftnet.members import invitations, tokens
from weftnet.members.admission import decide
from weftnet.members.invitations import Invitations
from weftnet.members.tokens import Token, TokenError
from weftnet.mesh.connection.key_handshake import Hello

ADDRESSES = (("192.0.2.1", 6783), ("2001:db8::1", 16783))
ORIGIN = (ROOT.public[:8], b"abcd", name_of(1), ("h1.example.org:6783",))
TOKEN = Token(key_of(1).public, bytes(range(16)), ADDRESSES, False, *ORIGIN)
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
    first_len = len(Token(TOKEN.inviter, TOKEN.secret, ADDRESSES).encode())
    # the last character of a block has bits that do not count
    for at in set(range(len(tokens.PREFIX), len(TEXT) - 1)) - {first_len - 1}:
        with pytest.raises(TokenError, match=r"damaged|truncated") as raised:
            Token.parse(TEXT[:at] + ("a" if TEXT[at] != "a" else "b") + TEXT[at + 1 :])
        assert TEXT[10:20] not in str(raised.value)


@pytest.mark.parametrize("text", ["", "192.0.2.1", "x" * 100_000])
def test_other_text_is_no_token(text):
    with pytest.raises(TokenError, match="no token"):
        Token.parse(text)


def test_the_secret_is_in_no_repr():
    assert repr(TOKEN.secret) not in repr(TOKEN) + repr(Hello(bytes(6), secret=TOKEN.secret))


def test_a_token_may_have_the_first_block_alone():
    first = Token(TOKEN.inviter, TOKEN.secret, TOKEN.addresses)
    assert Token.parse(first.encode()) == first
    # the same but for one flag, and so the check
    assert TEXT[10 : len(first.encode()) - 8] == first.encode()[10:-8]


class Inviter:
    def __init__(self, uses=1):
        self.roster = founder()
        admit(self.roster, 7, 8)
        self.invitations = Invitations()
        self.secret = self.invite(uses)

    def invite(self, uses=1):
        self.invitations, secret = self.invitations.with_new(self.roster, uses, 900, 1000)
        return secret

    def join(self, number, key=None, now=1001.0, secret=None, **fields):
        request = Hello(name_of(number).octets, secret=secret or self.secret, **fields)
        decision = decide(self.roster, self.invitations, request, key_of(key or number).public, now)
        if decision.change is not None:
            self.roster.merge(decision.change)
            self.invitations = decision.invitations
        return decision


def test_a_token_admits_its_uses_and_a_retry_or_a_dry_run_takes_none():
    inviter = Inviter(uses=2)
    assert inviter.join(2).change
    assert inviter.join(2, now=1e9) == inviter.join(5, is_dry_run=True) == ("", False, None, None)
    assert inviter.join(3).change
    assert "2 uses are used" in inviter.join(4).refusal
    assert inviter.secret not in repr(inviter.invitations.all).encode()


def test_a_token_is_valid_only_between_its_making_and_its_expiry():
    assert "expired, 5 min ago" in Inviter().join(2, now=1900 + 300).refusal
    inviter = Inviter(uses=9)
    inviter.invitations = inviter.invitations.settled(inviter.roster, 0)
    assert "clock has gone back" in inviter.join(2, now=0).refusal
    assert inviter.join(2, now=990).change
    inviter.invitations = inviter.invitations.settled(inviter.roster, 1900)
    assert "has expired" in inviter.join(3).refusal


def test_other_refusals():
    inviter = Inviter()
    revoke(inviter.roster, 8)
    inviter.secret = inviter.invite()
    assert "does not know this token" in inviter.join(4, secret=b"guess").refusal
    assert "name is taken" in inviter.join(7, key="other").refusal
    assert "cloned disk" in inviter.join(4, key=7).refusal
    assert inviter.join(8).needs_new_key
    assert not inviter.join(8, secret=b"guess").needs_new_key


def test_any_revocation_ends_the_older_tokens_and_no_later_one():
    inviter = Inviter(uses=9)
    inviter.roster.merge(revoke(appointed(inviter.roster, 2), 7))
    assert "a host was revoked after it was made" in inviter.join(7, key="new").refusal
    later = inviter.invite()
    revoke(inviter.roster, 7)  # by a second admin
    assert inviter.join(7, key="new", secret=later).change
    assert inviter.roster.list.admits(name_of(7), key_of("new").public)


def test_a_restored_inviter_learns_uses_and_cancellations_from_the_list():
    inviter = Inviter()
    cancelled, kept = inviter.invite(), inviter.invite()
    backup = inviter.invitations
    inviter.join(2)
    inviter.roster.merge(inviter.roster.cancelling([backup.find(cancelled).id]))
    inviter.invitations = backup
    assert "is used" in inviter.join(3).refusal
    assert "was cancelled" in inviter.join(3, secret=cancelled).refusal
    assert inviter.join(3, secret=kept).change


def test_the_tokens_of_a_removed_admin_lapse_for_good():
    inviter = Inviter()
    other = appointed(inviter.roster, 2)
    other.merge(other.without_admin(ROOT, host_of(1), (), NOW, revoke=False))
    inviter.roster.merge(other.list.without())
    assert "lapsed" in inviter.join(3).refusal
    inviter.roster.merge(inviter.roster.with_admin(ROOT, host_of(1)))
    assert "lapsed" in inviter.join(3).refusal


def test_ended_tokens_are_evicted_for_new_ones(monkeypatch):
    monkeypatch.setattr(invitations, "INVITATIONS_MAX", 2)
    admin = founder()
    table = Invitations().with_new(admin, 1, 10, 0)[0].with_new(admin, 1, 99, 0)[0]
    with pytest.raises(ConfigError, match="2 tokens of this host are valid"):
        table.with_new(admin, 1, 10, 5)
    assert [each.expires_at for each in table.with_new(admin, 1, 10, 50)[0].all] == [99, 60]
