"""Tests of which servers get a forwarded DNS query, when, and what the client receives.

The tests run in virtual time.
"""

from __future__ import annotations

import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.nameserver.exchange import AGAIN_S, NEXT_S, PAUSE_S, UpstreamExchange, question_of

QUERY = dns.message.make_query("www.Example.org.", "A")
WIRE = QUERY.to_wire()
LIMIT_S = 4.0


def reply(rcode: int = dns.rcode.NOERROR, name: str = "WWW.example.org.") -> bytes:
    made = dns.message.make_response(dns.message.make_query(name, "A", id=7))
    made.set_rcode(dns.rcode.Rcode.make(rcode))
    return made.to_wire()


def asked(exchange: UpstreamExchange, until: float) -> list[tuple[float, str]]:
    """List the servers that are queried while none responds."""
    found = []
    now = 0.0
    while exchange.response is None and now <= until:
        while (server := exchange.next_server(now)) is not None:
            found.append((now, server))
        now = max(now, exchange.due)
        if exchange.due > until:
            break
    return found


def rcode_of(exchange: UpstreamExchange) -> int:
    assert exchange.response is not None
    assert exchange.response[:2] == WIRE[:2]
    return exchange.response[3] & 15


def test_slow_servers_are_queried_in_turn_until_the_timeout() -> None:
    exchange = UpstreamExchange(WIRE, ["a", "b"], 0.0, LIMIT_S)
    second = NEXT_S + AGAIN_S
    wanted = [(0.0, "a"), (NEXT_S, "b"), (second, "a"), (second + AGAIN_S, "b")]
    assert asked(exchange, 3.0) == wanted
    assert exchange.response is None
    asked(exchange, 10.0)
    assert rcode_of(exchange) == dns.rcode.SERVFAIL
    assert exchange.silent == {"a", "b"}


def test_the_first_response_wins() -> None:
    exchange = UpstreamExchange(WIRE, ["a", "b"], 0.0, LIMIT_S)
    asked(exchange, NEXT_S)
    exchange.handle_response("b", reply(dns.rcode.NXDOMAIN), 0.6)
    exchange.handle_response("a", reply(), 0.7)
    assert rcode_of(exchange) == dns.rcode.NXDOMAIN
    assert exchange.silent == {"a"}
    assert exchange.next_server(5.0) is None


def test_an_error_is_returned_if_no_server_succeeds() -> None:
    exchange = UpstreamExchange(WIRE, ["a", "b"], 0.0, LIMIT_S)
    assert exchange.next_server(0.0) == "a"
    exchange.handle_response("a", reply(dns.rcode.REFUSED), 0.01)
    assert exchange.next_server(0.01) == "b"  # at once
    exchange.failed("b", 0.02)
    assert rcode_of(exchange) == dns.rcode.REFUSED


def test_an_unreachable_resolver_is_retried_once() -> None:
    exchange = UpstreamExchange(WIRE, ["a"], 0.0, LIMIT_S)
    assert exchange.next_server(0.0) == "a"
    exchange.failed("a", 0.0)
    assert exchange.next_server(PAUSE_S / 2) is None
    assert exchange.next_server(PAUSE_S) == "a"
    exchange.failed("a", PAUSE_S)
    assert rcode_of(exchange) == dns.rcode.SERVFAIL


def test_no_servers_means_servfail_at_once() -> None:
    assert rcode_of(UpstreamExchange(WIRE, [], 0.0, LIMIT_S)) == dns.rcode.SERVFAIL


@pytest.mark.parametrize(
    "data",
    [b"", WIRE, reply(name="other.example.org."), reply()[:2] + b"\x84\0\0\0" + bytes(6), b"?" * 9],
    ids=["nothing", "the question", "another name", "no question", "rubbish"],  # WIRE is random
)
def test_unrelated_datagrams_are_ignored(data: bytes) -> None:
    exchange = UpstreamExchange(WIRE, ["a"], 0.0, LIMIT_S)
    exchange.handle_response("a", data, 0.1)
    assert exchange.response is None


def test_an_error_may_omit_the_question_section() -> None:
    exchange = UpstreamExchange(WIRE, ["a"], 0.0, LIMIT_S)
    exchange.handle_response("a", reply()[:2] + b"\x81\x81\0\0" + bytes(6), 0.1)
    assert rcode_of(exchange) == dns.rcode.FORMERR


def test_a_truncated_response_may_omit_the_question_section() -> None:
    exchange = UpstreamExchange(WIRE, ["a"], 0.0, LIMIT_S)
    exchange.handle_response("a", reply()[:2] + b"\x81\x80" + bytes(8), 0.1)
    assert exchange.response is None
    exchange.handle_response("a", reply()[:2] + b"\x83\x80" + bytes(8), 0.1)
    assert exchange.response == WIRE[:2] + b"\x83\x80" + bytes(8)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.floats(0, 1),
            st.sampled_from(["a", "b", "c"]),
            st.one_of(st.none(), st.binary(max_size=40), st.integers(0, 15).map(reply)),
        ),
        max_size=30,
    )
)
def test_every_exchange_ends_in_time_with_a_response(
    events: list[tuple[float, str, bytes | None]],
) -> None:
    exchange = UpstreamExchange(WIRE, ["a", "b", "c"], 0.0, LIMIT_S)
    now = 0.0
    for wait, server, data in events:
        while exchange.next_server(now) is not None:
            pass
        now += wait
        if data is None:
            exchange.failed(server, now)
        else:
            exchange.handle_response(server, data, now)
    exchange.next_server(max(now, LIMIT_S))
    assert exchange.response is not None
    assert exchange.response[:2] == WIRE[:2]


@given(st.binary(max_size=60))
def test_any_bytes_have_a_question_section_or_none(data: bytes) -> None:
    assert len(question_of(data)) <= len(data)
