"""Tests of the kernel rules that divert DNS responses to the node, with and without a reader."""

from __future__ import annotations

import socket
import time
from contextlib import closing, suppress
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.host.netns_host import in_netns, sh
from tests.native.namespace import in_new_netns
from tests.policy.chance import both
from tests.policy.domains.packets import POD, RESOLVER, framed, resolved
from weftnet.base.ip import Family
from weftnet.host.firewall.firewall import remove_rules
from weftnet.linux.packet_filter.packet_queue import Verdict
from weftnet.policy.domains import interception
from weftnet.policy.domains.interception import (
    KEYS_MAX,
    MASK,
    NAME_LEN_MAX,
    Diversion,
    Diverted,
    Interception,
    keys_of,
)
from weftnet.policy.domains.transport import decode_packet, encode_reset

ENDS = list(zip(both(POD), both(RESOLVER), strict=True))
PATTERNS = frozenset({"*.a.io", "example.net", "*.db.shop.svc.cluster.local"})
DIVERTED = Diverted(
    frozenset(both(POD)), frozenset((each, 53) for each in both(RESOLVER)), PATTERNS
)
SERVICE = "web.shop.svc.cluster.local"
LABELS = st.sampled_from(["a", "io", "svc", "x-1", "_sip", "example", "a" * 20])


@pytest.mark.slow
@given(st.sets(st.lists(LABELS, min_size=1, max_size=5).map(".".join), max_size=200))
def test_each_name_has_a_key(names: set[str]) -> None:
    groups = keys_of(names)
    assert sum(map(len, groups)) <= KEYS_MAX
    assert all(len(set(map(len, keys))) == 1 for keys in groups)
    for name in names:
        folded = bytes(each & MASK for each in resolved(name.upper(), "192.0.2.1"))
        assert any(key in folded for keys in groups for key in keys)


def add_addresses() -> None:
    sh("ip link set lo up")
    for each in (*both(POD), *both(RESOLVER)):
        sh(f"ip addr add {each} dev lo" + " nodad" * (":" in each))


def passes(name: str) -> bool:
    """Return whether a response arrives at once; both families have to agree."""
    found = set()
    for address, resolver in ENDS:
        kind = Family.of(address).af, socket.SOCK_DGRAM
        with socket.socket(*kind) as server, socket.socket(*kind) as pod:
            server.bind((resolver, 53))
            pod.bind((address, 0))
            pod.settimeout(5)
            with suppress(OSError):  # the hook "output" may report a drop
                server.sendto(resolved(name, "192.0.2.1"), pod.getsockname())
            server.sendto(b"", pod.getsockname())
            found.add(bool(pod.recv(999)))
    (result,) = found
    return result


@pytest.mark.slow
@in_new_netns
def test_without_a_reader_only_the_names_of_rules_are_dropped() -> None:
    add_addresses()
    with closing(Diversion()) as tables:
        tables.divert(DIVERTED)
        assert all(map(passes, (SERVICE, "b.io", "a.io.example.org", "example.net.cluster.local")))
        assert not any(map(passes, ("ExAmPlE.NET", "db-0.db.shop.svc.cluster.local")))
        for length in range(NAME_LEN_MAX + 20):
            assert not passes("x" * (length % 2) + "x." * (1 + length // 2) + "a.io"), length
        for count in (KEYS_MAX, 1000):
            many = frozenset(f"www.{each}.example.org" for each in range(count))
            tables.divert(replace(DIVERTED, patterns=many))
            assert all(map(passes, (SERVICE, "www.a.io")))
            assert not passes("www.7.example.org")
        sh("nft flush ruleset")
        tables.divert(replace(DIVERTED, resolvers=frozenset(), ports=frozenset({53})))
        assert tables.repair()
    assert passes(SERVICE)
    assert not passes("www.a.io")


@pytest.mark.slow
@in_new_netns
def test_abandoned_tables_drop_nothing() -> None:
    add_addresses()
    with patch.object(interception, "ALIVE_S", 1), closing(Diversion()) as tables:
        tables.divert(DIVERTED)
        time.sleep(1.1)
        assert passes("www.a.io")
        tables.beat()
        assert not passes("www.a.io")


@in_netns
async def test_an_uninstall_removes_the_tables() -> None:
    add_addresses()
    with closing(Diversion()) as tables:
        tables.divert(DIVERTED)
    await remove_rules("weave")
    assert not sh("nft list tables")


@in_new_netns
def test_a_reset_in_place_of_a_segment_ends_the_connection() -> None:
    add_addresses()
    for address, resolver in ENDS:
        with (
            socket.create_server((resolver, 53), family=Family.of(address).af) as server,
            socket.create_connection((resolver, 53), 5, (address, 0)) as pod,
            server.accept()[0] as accepted,
            closing(Interception()) as tables,
        ):
            tables.divert(replace(DIVERTED, pods=frozenset({address})))
            accepted.send(framed(resolved("www.a.io", "192.0.2.1")))
            queued = next(each for each in tables.queue.packets() if b"www" in each.data)
            packet = decode_packet(queued.data)
            assert packet is not None
            tables.queue.decide([Verdict(queued.id, replacement=encode_reset(packet))])
            with pytest.raises(ConnectionResetError):
                pod.recv(99)
