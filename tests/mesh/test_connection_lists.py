"""Tests that the fast decoder for common connection lists agrees with the general decoder."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.topology import decode_update, encode_update

_DELIMITERS = st.sampled_from([0, 1, 2, 6, 10, 49, 200])
_RECORDS = st.builds(
    ConnectionRecord,
    st.lists(_DELIMITERS, min_size=6, max_size=6).map(bytes).map(PeerName),
    st.just("10.0.0.1:6783") | st.text("1:\0\1\2é", max_size=4) | st.just("a" * 128),
    st.booleans(),
    st.booleans(),
)


def _update(records: list[ConnectionRecord]) -> bytes:
    peer = Peer(PeerName.from_int(1))
    peer.set_connections({each.remote: each for each in records})
    return encode_update([peer])


@given(st.lists(_RECORDS, max_size=4))
def test_a_list_is_decoded_as_it_was_encoded(records: list[ConnectionRecord]) -> None:
    (record,) = decode_update(update := _update(records))
    assert record.connections() == {each.remote: each for each in records}
    if all(each.addr == "10.0.0.1:6783" for each in records):
        assert record.encoded
        assert update.endswith(record.encoded)


def test_a_damaged_list_is_refused_or_read_as_by_the_general_decoder() -> None:
    update = _update(
        [ConnectionRecord(PeerName.from_int(n), "1:2", n > 1, n % 2 == 1) for n in range(4)]
    )
    for place in range(decode_update(update)[0].raw_list.start, len(update)):
        for value in (*range(9), 49, 127, 255):
            (record,) = decode_update(update[:place] + bytes([value]) + update[place + 1 :])
            try:
                found = record.connections()
            except RemoteProtocolError:
                continue
            general = (
                ConnectionRecord(
                    PeerName(each["NameByte"]),
                    each.get("RemoteTCPAddr", ""),
                    each.get("Outbound", False),
                    each.get("Established", False),
                )
                for each in record.stream.resolve(record.raw_list)
            )
            assert found == {each.remote: each for each in general}
