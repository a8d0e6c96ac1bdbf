"""Tests of log lines: fields, quoting, the JSON format and the rate limit."""

from __future__ import annotations

import io
import json
import logging

import pytest

from weftnet.base.log import NICKNAMES, UNLIMITED, Nicknames, RateLimiter, kv, setup
from weftnet.base.names import PeerName

PEER = PeerName.parse("7a::7a")


def test_key_value_line() -> None:
    out = io.StringIO()
    setup("info", "kv", out)
    logging.getLogger("weftnet.control.router_link.link").info(
        "router ready",
        extra=kv(peer="a(b)", reason="two words", err='say "hi"', gone=None, mtu=1410),
    )
    line = out.getvalue()
    assert line.endswith(
        "Z INFO    control.link router ready peer=a(b) "
        'reason="two words" err="say \\"hi\\"" mtu=1410\n'
    )
    assert "gone" not in line


def test_a_value_cannot_forge_a_line() -> None:
    out = io.StringIO()
    setup("info", "kv", out)
    logging.getLogger("x").info("message", extra=kv(nick="a\n2026 ERROR fake"))
    assert out.getvalue().count("\n") == 1


def test_json_line() -> None:
    out = io.StringIO()
    setup("debug", "json", out)
    logging.getLogger("x").debug("message", extra=kv(mtu=1410, ok=True, peer=object))
    entry = json.loads(out.getvalue())
    assert entry["level"] == "DEBUG"
    assert entry["logger"] == "x"
    assert entry["message"] == "message"
    assert entry["mtu"] == 1410
    assert entry["ok"] is True
    assert isinstance(entry["peer"], str)


def test_level_is_kept() -> None:
    out = io.StringIO()
    setup("warning", "kv", out)
    logging.getLogger("x").info("quiet")
    assert out.getvalue() == ""


def test_unknown_level_or_style() -> None:
    with pytest.raises(ValueError, match="loud"):
        setup("loud")
    with pytest.raises(ValueError, match="xml"):
        setup("info", "xml")


def test_repeats_are_limited_and_counted() -> None:
    now = 1000.0
    limiter = RateLimiter(burst=2, interval_s=10, clock=lambda: now)

    def record(text: str = "again") -> logging.LogRecord:
        return logging.LogRecord("x", logging.INFO, "", 0, text, None, None)

    assert [limiter.filter(record()) for _ in range(5)] == [True, True, False, False, False]
    assert limiter.filter(record("another message"))
    now += 10
    passing = record()
    assert limiter.filter(passing)
    assert vars(passing)["weft_suppressed"] == 3
    following = record()
    assert limiter.filter(following)
    assert not hasattr(following, "weft_suppressed")


def test_records_that_are_bounded_otherwise_all_pass() -> None:
    out = io.StringIO()
    setup("info", "kv", out)
    for number in range(100):
        logging.getLogger("x").info("one of many", extra=UNLIMITED | kv(number=number))
    assert out.getvalue().count("\n") == 100


def _line(style: str, nick: str, **fields: object) -> str:
    out = io.StringIO()
    setup("info", style, out)
    NICKNAMES.update({PEER.octets: nick})
    logging.getLogger("x").info("message", extra=kv(**fields))
    return out.getvalue()


def test_peer_names_get_their_nickname_once_and_mac_addresses_none() -> None:
    line = _line("kv", "db", peer=PEER, via=[PEER], reason=f"{PEER}: not {PEER}(db)", src=PEER)
    named = f"{PEER}(db)"
    assert line.endswith(f' peer={named} via={named} reason="{named}: not {named}" src={PEER}\n')
    entry = json.loads(_line("json", "db", peer=PEER, via=PEER))
    assert (entry["peer"], entry["nick"], entry["via"]) == (str(PEER), "db", named)


def test_a_nickname_forges_no_line_and_no_field() -> None:
    nick = 'a) err="x"\n\u2028\x1b'
    assert _line("kv", nick, peer=PEER).endswith(f" message peer={PEER}(a__err__x____)\n")
    assert len(_line("json", nick, peer=PEER).splitlines()) == 1


def test_nicknames_outlast_their_peers_but_do_not_pile_up() -> None:
    nicknames = Nicknames()
    nicknames.update({PEER.octets: "db"})
    nicknames.update({})
    assert nicknames.of(str(PEER)) == "db"
    for number in range(2000):
        nicknames.update({number.to_bytes(6): "brief"})
    assert not nicknames.of(str(PEER))
