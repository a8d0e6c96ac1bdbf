"""Tests of extracting DNS responses from packets, and addresses from DNS responses."""

from __future__ import annotations

import itertools

import dns.flags
import dns.opcode
import dns.rcode
import pytest

from tests.policy.domains.packets import FIN, RST, SYN, framed, resolved, response, tcp, udp
from weftnet.policy.domains.responses import Resolution, decode_response
from weftnet.policy.domains.transport import IDLE_S, STREAMS_MAX, Reassembler, decode_packet

ONE = resolved("a.io", "192.0.2.1")
TWO = resolved("b.io", "192.0.2.2")


def test_a_chain_of_aliases_leads_to_the_addresses() -> None:
    records = (
        "c.net. 300 A 192.0.2.1",
        "www.a.io. 100 CNAME B.org.",
        "b.org. 200 CNAME c.net.",
        "c.net. 7 A 192.0.2.2",
        "c.net. 7 AAAA 2001:db8::1",
        "other.io. 300 A 192.0.2.3",
    )
    found = decode_response(response("WWW.a.io", *records).to_wire())
    assert found == Resolution("www.a.io", {"192.0.2.1": 100, "192.0.2.2": 7})
    found = decode_response(response("WWW.a.io", *records, kind="AAAA").to_wire())
    assert found == Resolution("www.a.io", {"2001:db8::1": 7})


@pytest.mark.parametrize(
    ("name", "records"),
    [
        ("a.io", []),
        ("a.io", ["b.io. 60 A 192.0.2.1"]),
        ("a.io", ["a.io. 60 CNAME b.io."]),
        ("a.io", ["a.io. 60 CNAME b.io.", "b.io. 60 CNAME a.io."]),
        # one label with a dot in it is not a name below a.io
        (r"www\.a.io", [r"www\.a.io. 60 A 192.0.2.1"]),
    ],
)
def test_records_that_give_nothing(name: str, records: list[str]) -> None:
    assert decode_response(response(name, *records).to_wire()) is None


def test_only_the_answer_section_of_a_successful_response_counts() -> None:
    query, refused, update, additional = (response("a.io", "a.io. 60 A 192.0.2.1") for _ in "1234")
    query.flags &= ~dns.flags.QR
    refused.set_rcode(dns.rcode.REFUSED)
    update.set_opcode(dns.opcode.NOTIFY)
    additional.additional.append(additional.answer.pop())
    text = response("a.io", "a.io. 60 A 192.0.2.1", kind="TXT")
    for each in (query, refused, update, additional, text):
        assert decode_response(each.to_wire()) is None


def test_a_truncated_message_gives_nothing() -> None:
    assert decode_response(ONE) == Resolution("a.io", {"192.0.2.1": 60})
    assert not any(decode_response(ONE[:end]) for end in range(len(ONE)))


def test_all_records_of_a_large_response_count() -> None:
    records = [f"a.io. 60 A 198.18.{at // 256}.{at % 256}" for at in range(400)]
    found = decode_response(response("a.io", *records).to_wire(max_size=65535))
    assert found is not None
    assert len(found.ttls_s) == 400


def read(*packets: bytes, reassembler: Reassembler | None = None, now: float = 0) -> list[bytes]:
    reassembler = reassembler or Reassembler()
    decoded = filter(None, map(decode_packet, packets))
    return [message for each in decoded for message in reassembler.handle(each, now)]


def test_only_whole_packets_are_read() -> None:
    packet = udp(ONE)
    assert read(packet + b"padding") == [ONE]
    assert read(packet[:-1], packet[:6] + b"\x20\0" + packet[8:]) == []


def test_segments_in_any_order_and_repeated() -> None:
    stream = framed(ONE) + framed(TWO)
    cuts = [(0, 1), (1, 30), (20, 50), (1, 30)]
    for order in itertools.permutations([*cuts, (50, len(stream))]):
        segments = (tcp(stream[a:b], 101 + a, FIN * (b == len(stream))) for a, b in order)
        assert read(tcp(b"", 100, SYN), *segments) == [ONE, TWO]


def test_a_stream_is_read_only_from_its_start() -> None:
    assert read(tcp(framed(ONE), 101)) == []
    assert read(tcp(b"", 100, SYN), tcp(framed(ONE), 150)) == []
    for end in (tcp(b"", 101, RST), tcp(b"", 101, FIN), tcp(b"", 9000, SYN)):
        assert read(tcp(b"", 100, SYN), end, tcp(framed(ONE), 101)) == []


def test_streams_are_limited_in_time_number_and_size() -> None:
    streams = Reassembler()
    read(*(tcp(b"", 100, SYN, port) for port in range(STREAMS_MAX + 1)), reassembler=streams)
    assert read(tcp(framed(ONE), 101, port=0), reassembler=streams) == []
    assert read(tcp(framed(ONE), 101, port=1), reassembler=streams) == [ONE]
    assert read(tcp(framed(ONE), 101, port=2), reassembler=streams, now=IDLE_S + 1) == []
    large = framed(bytes(60000))
    read(*(tcp(large[:-1], 101, port=port) for port in (3, 4, 5)), reassembler=streams)
    ends = (tcp(b"\0", 100 + len(large), port=port) for port in (3, 4, 5))
    assert len(read(*ends, reassembler=streams)) == 2
